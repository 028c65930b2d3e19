use std::num::NonZeroU32;
use std::time::Duration;

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use super::*;

#[test]
fn times_are_parsed_to_whole_milliseconds() {
    for (text, millis) in [
        ("10ms", 10),
        ("3s", 3_000),
        ("1.5s", 1_500),
        (".5s", 500),
        ("1.s", 1_000),
        ("1S", 1_000),
        ("30sec", 30_000),
        (" 2 m ", 120_000),
        ("5min", 300_000),
        ("2 Minutes", 120_000),
        ("1h", 3_600_000),
        ("1h30m", 5_400_000),
        ("1h 30min 1s", 5_401_000),
        ("1d", 86_400_000),
        ("2w", 1_209_600_000),
        ("1e3s", 1_000_000),
        ("10\u{a0}s", 10_000),
        ("0", 0),
        ("0ms", 0),
        ("2000us", 2),
    ] {
        assert_eq!(parse_duration(text), Ok(Duration::from_millis(millis)), "{text}");
    }
}

#[test]
fn invalid_and_ambiguous_times_are_rejected_with_the_right_form() {
    for text in [
        "",
        "ms",
        "10 parsecs",
        "-1s",
        "1.5.5s",
        "99999999999999999999h",
        "1h30",
        "1m1m",
        "1y",
        ".s",
    ] {
        assert!(
            parse_duration(text).is_err_and(|error| error.contains("as 10ms")),
            "{text}"
        );
    }
    for (text, part) in [
        ("30", "such as 30ms or 30s"),
        ("0.25", "such as 0.25s"),
        ("500us", "whole milliseconds"),
        ("5M", "may also mean months"),
        ("1,5s", "write 1.5 or 1500"),
    ] {
        assert!(
            parse_duration(text).is_err_and(|error| error.contains(part)),
            "{text}"
        );
    }
}

#[test]
fn plain_numbers_have_the_unit_of_their_setting() {
    assert_eq!(parse_seconds("30"), Ok(Duration::from_secs(30)));
    assert_eq!(parse_seconds("2m"), Ok(Duration::from_secs(120)));
    assert_eq!(parse_millis("30"), Ok(Duration::from_millis(30)));
    assert_eq!(parse_millis("30s"), Ok(Duration::from_secs(30)));
    assert_eq!(parse_mebibytes("16"), Ok(16 << 20));
    assert_eq!(parse_mebibytes("0.5"), Ok(512 << 10));
    assert_eq!(parse_mebibytes("2Gi"), Ok(2 << 30));
    assert!(parse_mebibytes("much").is_err_and(|error| error.ends_with("number of MiB")));
}

#[test]
fn sizes_are_parsed_to_bytes() {
    for (text, bytes) in [
        ("10MiB", 10 << 20),
        ("10mib", 10 << 20),
        ("1.5KiB", 1536),
        ("1.1GiB", 1_181_116_006),
        ("4Gi", 4 << 30),
        ("512Mi", 512 << 20),
        ("1TiB", 1 << 40),
        ("10mb", 10_000_000),
        ("2G", 2_000_000_000),
        ("2 GB", 2_000_000_000),
        ("64k", 64_000),
        ("129e6", 129_000_000),
        ("1_048_576", 1 << 20),
        ("1048576", 1 << 20),
        ("7B", 7),
    ] {
        assert_eq!(parse_size(text), Ok(bytes), "{text}");
    }
    for text in ["", "MiB", "1.3B", "1.5", "-1", "99999999999GiB", "1ib", "1Gbit"] {
        assert!(
            parse_size(text).is_err_and(|error| error.contains("as 512KiB")),
            "{text}"
        );
    }
    assert!(parse_size("512m").is_err_and(|error| error.contains("MiB or MB")));
    assert!(parse_size("1,5GiB").is_err_and(|error| error.contains("comma")));
}

#[test]
fn numbers_fractions_and_percentages_are_parsed_exactly() {
    for text in ["1000", " 1000 ", "+1000", "1_000", "1000.0", "1e3"] {
        assert_eq!(parse_number(text), Ok(1000u32), "{text}");
    }
    for text in ["", "1.5", "-1", "1,000", "_1", "1_", "1k", "4294967296"] {
        assert!(parse_number::<u32>(text).is_err(), "{text}");
    }
    assert!(parse_number::<NonZeroU32>("0").is_err());
    for (text, hundredths) in [("0.25", 25), ("8", 800), (".5", 50), ("500m", 50), ("5e-1", 50)] {
        assert_eq!(parse_parts(text, 100), Ok(hundredths), "{text}");
    }
    for text in ["", "0.125", "125m", "-1", "x", "1%", "99999999"] {
        assert!(parse_parts(text, 100).is_err(), "{text}");
    }
    assert_eq!(parse_share("0.5%"), Ok(50));
    assert_eq!(parse_share("100 %"), Ok(10_000));
    for text in ["", "10", "0.001%", "%"] {
        assert!(parse_share(text).is_err(), "{text}");
    }
}

#[test]
fn choices_have_any_case_and_separator() {
    let choices = [("retry", 1), ("at_most_once", 2), ("never", 3)];
    for (text, value) in [("Retry", 1), ("at-most-once", 2), (" AT MOST ONCE ", 2)] {
        assert_eq!(parse_choice(text, &choices), Ok(value), "{text}");
    }
    assert_eq!(
        parse_choice("once", &choices),
        Err("expected retry, at_most_once or never".into())
    );
    for (yes, no) in [("True", "FALSE"), ("yes", "No"), ("on", "off"), ("1", "0")] {
        assert_eq!((parse_bool(yes), parse_bool(no)), (Ok(true), Ok(false)));
    }
    assert!(parse_bool("").is_err());
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_time_is_the_sum_of_its_parts(millis in 0u64..1 << 40, blank in select(&["", " "][..])) {
        let expected = Ok(Duration::from_millis(millis));
        let (seconds, rest) = (millis / 1000, millis % 1000);
        let (days, hours, minutes) = (seconds / 86_400, seconds / 3600 % 24, seconds / 60 % 60);
        let parts = format!("{days}d|{hours}|h|{minutes}min|{}s|{rest}ms", seconds % 60);
        prop_assert_eq!(&parse_duration(&parts.replace('|', blank)), &expected);
        prop_assert_eq!(&parse_duration(&format!("{seconds}.{rest:03}{blank}s")), &expected);
        prop_assert_eq!(&parse_millis(&millis.to_string()), &expected);
    }

    #[test]
    fn a_size_is_within_half_a_byte_of_its_value(
        thousandths in 0u64..4_000_000,
        (power, letter) in select(&[(1, "K"), (2, "M"), (3, "G"), (4, "T")][..]),
        (base, suffix) in select(&[(1000u128, ""), (1000, "B"), (1000, "b"), (1024, "i"), (1024, "iB")][..]),
    ) {
        let text = format!("{}.{:03}{letter}{suffix}", thousandths / 1000, thousandths % 1000);
        let bytes = u128::from(parse_size(&text).unwrap());
        prop_assert!((bytes * 1000).abs_diff(u128::from(thousandths) * base.pow(power)) <= 500);
    }

    #[test]
    fn every_spelling_of_a_number_has_its_value(number: u32) {
        let grouped = format!("{}_{:03}", number / 1000, number % 1000);
        for text in [number.to_string(), grouped, format!("{number}.0"), format!("{number}0e-1")] {
            prop_assert_eq!(parse_number(&text), Ok(number));
        }
        prop_assert_eq!(parse_parts(&format!("{number}m"), 1000), Ok(number));
    }

    #[test]
    fn a_choice_is_found_in_any_case(word in "[a-z]{1,8}(_[a-z]{1,8})?") {
        let text = word.to_uppercase().replace('_', "-");
        prop_assert_eq!(parse_choice(&text, &[("0", false), (&word, true)]), Ok(true));
    }

    #[test]
    fn no_text_causes_a_panic(text in "([0-9]{1,45}|[-+._, eEmsdiBG%µ]|\\PC){0,8}") {
        let _ = (parse_duration(&text), parse_mebibytes(&text), parse_parts(&text, 100), parse_share(&text));
    }
}
