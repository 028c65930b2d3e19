//! Times, such as `10ms`, `1.5s`, `30 sec` or `1h30m`.

use std::time::Duration;

use super::number::{Decimal, expected};

const MILLISECOND: u64 = 1000;
const SECOND: u64 = 1000 * MILLISECOND;
/// The names of each unit, and its length in microseconds.
const UNITS: [(&[&str], u64); 7] = [
    (&["us", "µs", "usec", "microsecond", "microseconds"], 1),
    (
        &["ms", "msec", "msecs", "millisecond", "milliseconds"],
        MILLISECOND,
    ),
    (&["s", "sec", "secs", "second", "seconds"], SECOND),
    (&["m", "min", "mins", "minute", "minutes"], 60 * SECOND),
    (&["h", "hr", "hrs", "hour", "hours"], 3600 * SECOND),
    (&["d", "day", "days"], 24 * 3600 * SECOND),
    (&["w", "week", "weeks"], 7 * 24 * 3600 * SECOND),
];

/// Parses a time in whole milliseconds. Zero needs no unit.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let time = parse_exact_duration(text)?;
    // The wire protocol and MOSEC use whole milliseconds, so a more precise time would be rounded without an error.
    if time.subsec_micros() % 1000 != 0 {
        return Err("expected a time in whole milliseconds".into());
    }
    Ok(time)
}

/// Like [`parse_duration`], but a number without a unit means seconds.
pub fn parse_seconds(text: &str) -> Result<Duration, String> {
    parse_with_default_unit(text, "s")
}

/// Like [`parse_duration`], but a number without a unit means milliseconds.
pub fn parse_millis(text: &str) -> Result<Duration, String> {
    parse_with_default_unit(text, "ms")
}

/// Like [`parse_duration`], but also accepts parts of a millisecond. Rounds to whole microseconds.
pub fn parse_exact_duration(text: &str) -> Result<Duration, String> {
    let invalid = || expected("a time such as 10ms, 1.5s, 2m or 1h", text);
    if let Some((number, "")) = Decimal::split(text) {
        let text = text.trim();
        return match number.times(1) {
            Some(0) => Ok(Duration::ZERO),
            _ if text.contains('.') => Err(format!("expected a time with a unit, such as {text}s")),
            _ => Err(format!(
                "expected a time with a unit, such as {text}ms or {text}s"
            )),
        };
    }
    let (mut rest, mut micros, mut previous_unit) = (text, 0u64, u64::MAX);
    loop {
        let (number, after) = Decimal::split(rest).ok_or_else(invalid)?;
        let (name, after) = after.split_at(after.find(|c: char| !c.is_alphabetic()).unwrap_or(after.len()));
        if name == "M" {
            return Err("expected m or min for minutes, because M may also mean months".into());
        }
        let name = name.to_lowercase();
        let unit = UNITS.iter().find(|(names, _)| names.contains(&name.as_str()));
        // Units must decrease, because `1m1m` or `30s1m` is more likely a mistake than a sum.
        let &(_, unit) = unit
            .filter(|(_, unit)| *unit < previous_unit)
            .ok_or_else(invalid)?;
        let sum = number
            .rounded_times(unit)
            .and_then(|part| micros.checked_add(part));
        (rest, micros, previous_unit) = (after, sum.ok_or_else(invalid)?, unit);
        if rest.is_empty() {
            return Ok(Duration::from_micros(micros));
        }
    }
}

/// Converts a time to whole milliseconds, the unit of messages and stored data. Longer times become `u64::MAX`.
pub fn to_millis(time: Duration) -> u64 {
    time.as_millis().try_into().unwrap_or(u64::MAX)
}

fn parse_with_default_unit(text: &str, unit: &str) -> Result<Duration, String> {
    match Decimal::split(text) {
        Some((_, "")) => parse_duration(&format!("{text}{unit}")),
        _ => parse_duration(text),
    }
}
