use std::collections::BTreeSet;
use std::hint::black_box;
use std::time::Instant;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use serde_json::{Value, json};

use super::prompt::{BLOCK_BYTES, MAX_BLOCKS, MAX_TEXT_BYTES};
use super::table::{HALF_LIFE, MAX_ENTRIES};
use super::*;

const REPLICAS: u32 = 4;

/// Returns a text of this size that shares no block with that of another name.
fn text(name: impl std::fmt::Display, bytes: usize) -> String {
    let mut text = format!("{name} says: \"this is one line of a long text, as a person would write it.\"\n");
    text = text.repeat(bytes.div_ceil(text.len()));
    text.truncate(bytes);
    text
}

fn chat<T: AsRef<str>>(messages: &[T]) -> Value {
    let message = |text: &T| json!({"role": "user", "content": text.as_ref()});
    json!({"model": "m", "messages": Vec::from_iter(messages.iter().map(message))})
}

fn hashes(body: impl ToString) -> Vec<u64> {
    let prompt = Prompt::read(body.to_string().as_bytes());
    prompt.map_or(Vec::new(), |it| it.blocks().iter().map(|it| it.hash).collect())
}

fn key(gateway: &StagePrefixes, body: &Value) -> Option<u32> {
    Some(gateway.find_key(body.to_string().as_bytes(), REPLICAS)?.0.get())
}

/// Returns the key of a new conversation with the system prompt of a tenant.
fn ask(gateway: &StagePrefixes, tenant: u32, question: u32) -> Option<u32> {
    key(gateway, &chat(&[text(tenant, 1500), format!("{question}?")]))
}

#[test]
fn only_the_text_counts() {
    let expected =
        hashes(r#"{"model":"m","tools":[{"name":"t"}],"system":"é\n","messages":[{"content":"ab"}]}"#);
    assert_eq!(expected.len(), 3);
    for body in [
        r#" { "input" : "ab", "n": NaN, "instructions": "\u00e9\n", "tools": [{"name": "t"}], "model": "m" } "#,
        r#"{"model":"m","tools":["t"],"messages":[{"content":"é\n","role":"system"},{"role":"user","content":"ab"}]}"#,
        r#"{"model":"m","tools":["t"],"system":"x-anthropic-billing-header: cch=1;\né\n","prompt":"ab"}"#,
        r#"{"model":"m","tools":["t"],"system":[{"text":"x-anthropic-billing-header: cch=2;"},{"text":"é\n"}],
            "messages":[{"content":[{"type":"text","text":"ab","cache_control":{"ttl":"1h"}}],"name":null}]}"#,
    ] {
        assert_eq!(hashes(body), expected, "{body}");
    }
}

#[test]
fn models_and_token_ids_make_a_difference() {
    assert_ne!(
        hashes(json!({"model": "a", "prompt": "x"})),
        hashes(json!({"model": "b", "prompt": "x"}))
    );
    assert_ne!(
        hashes(json!({"prompt": [1, 23]})),
        hashes(json!({"prompt": [12, 3]}))
    );
    assert_eq!(hashes(json!({"prompt": [1, 2, 3]})).len(), 1);
    assert_eq!(hashes(r#"{"prompt":"\ud83d"}"#).len(), 1);
}

#[test]
fn a_body_without_a_prompt_has_no_key() {
    for body in ["", "--boundary", "[]", r#"{"model":"m"}"#, r#"{"messages":[]}"#] {
        assert_eq!(StagePrefixes::default().find_key(body.as_bytes(), 2), None);
    }
}

#[test]
fn the_work_for_a_prompt_is_limited() {
    let long = chat(&[text("a", 2 * MAX_TEXT_BYTES)]).to_string();
    assert_eq!(hashes(&long).len(), MAX_TEXT_BYTES / BLOCK_BYTES);
    let cut = |bytes| hashes(&long[..MAX_TEXT_BYTES + bytes]);
    assert_eq!(cut(1000).len(), MAX_TEXT_BYTES / BLOCK_BYTES);
    assert_eq!(cut(1000), cut(2000));
    assert_eq!(hashes(chat(&["a"; 2 * MAX_BLOCKS])).len(), MAX_BLOCKS);
    assert!(hashes(format!(r#"{{"input":{}"#, "[".repeat(100_000))).is_empty());
}

/// A change would move all conversations, and gateways of two releases would disagree.
#[test]
fn keys_are_the_same_in_each_release() {
    assert_eq!(
        key(&StagePrefixes::default(), &chat(&["Hello"])),
        Some(2_487_844_195)
    );
}

#[test]
fn each_of_many_tenants_has_one_key() {
    let gateway = StagePrefixes::default();
    let keys = (0..4 * HALF_LIFE).map(|number| (number % 48, ask(&gateway, number % 48, number)));
    let keys = BTreeSet::from_iter(keys);
    assert_eq!(keys.len(), 48);
    assert_eq!(BTreeSet::from_iter(keys.iter().map(|it| it.1)).len(), 48);
}

#[test]
fn chance_does_not_spread_tenants_below_the_threshold() {
    let mut spread = 0;
    for seed in 0..10 {
        let (gateway, mut random) = (StagePrefixes::default(), SmallRng::seed_from_u64(seed));
        // Each has two thirds of the share of a common prompt.
        let tenants = (0..HALF_LIFE).map(|number| (number, random.random_range(0..3 * REPLICAS)));
        let keys =
            BTreeSet::from_iter(tenants.map(|(number, tenant)| (tenant, ask(&gateway, tenant, number))));
        let has_several = |tenant: &u32| keys.iter().filter(|it| it.0 == *tenant).count() > 1;
        spread += (0..3 * REPLICAS).filter(has_several).count();
    }
    assert!(spread <= 3, "{spread} of 120 tenants");
}

#[test]
fn a_common_prompt_spreads_by_conversation_and_a_restarted_gateway_soon_agrees() {
    let context = text("context", 72_000);
    let turn = |conversation: u32, turns: usize| {
        let mut messages = vec![context.clone(), format!("Task {conversation}")];
        messages.resize(2 + turns, "Go on.".into());
        chat(&messages)
    };
    let (old, restarted) = (StagePrefixes::default(), StagePrefixes::default());
    let first = Vec::from_iter((0..12).map(|number| key(&old, &turn(number, 0))));
    assert_eq!(first[..3], [first[0]; 3], "three branches are no fork");
    assert_eq!(BTreeSet::from_iter(&first[3..]).len(), 9);

    let later = Vec::from_iter((3..12).map(|number| key(&restarted, &turn(number, 2))));
    assert_eq!(later[..3], [first[0]; 3]);
    assert_eq!(later[3..], first[6..]);
    assert_eq!(key(&old, &chat(&[&context])), None);
}

#[test]
fn tenants_are_told_apart_after_a_shared_start() {
    let gateway = StagePrefixes::default();
    let keys = (0..400).map(|number| {
        let system = text("rules", 3000) + &text(number % 40, 2000);
        (number % 40, key(&gateway, &chat(&[system, format!("{number}?")])))
    });
    let keys = BTreeSet::from_iter(keys.skip(3));
    assert_eq!(keys.len(), 40);
    assert_eq!(BTreeSet::from_iter(keys.iter().map(|it| it.1)).len(), 40);
}

#[test]
fn one_long_conversation_keeps_its_key() {
    let gateway = StagePrefixes::default();
    let turns = Vec::from_iter((0..100).map(|turn| text(turn, 50)));
    let messages = (1..=100).map(|count| key(&gateway, &chat(&turns[..count])));
    assert_eq!(BTreeSet::from_iter(messages).len(), 1);
    let plain = (0..100).map(|turn| key(&gateway, &json!({"prompt": text("a", BLOCK_BYTES + 50 * turn)})));
    assert_eq!(BTreeSet::from_iter(plain).len(), 1);
}

#[test]
fn a_conversation_moves_once_if_a_share_crosses_the_threshold() {
    let gateway = StagePrefixes::default();
    let mut numbers = 1..;
    // Returns the successive keys of one conversation, while its tenant sends one request in each `period`.
    let mut keys_with = |period: u32| {
        let mut keys = Vec::new();
        for number in numbers.by_ref().take(4 * HALF_LIFE as usize) {
            match number % (2 * period) {
                0 => keys.push(ask(&gateway, 0, 0)),
                rest if rest == period => _ = ask(&gateway, 0, number),
                _ => _ = key(&gateway, &chat(&[number.to_string()])),
            }
        }
        keys.dedup();
        keys
    };
    let [of_tenant] = keys_with(20)[..] else {
        panic!("a twentieth is not common")
    };
    assert_eq!(keys_with(10), [of_tenant]);
    let rising = keys_with(5);
    assert_eq!((rising.len(), rising[0]), (2, of_tenant));
    assert_eq!(keys_with(10), [rising[1]]);
    assert_eq!(keys_with(30), [rising[1], of_tenant]);
}

#[test]
fn unique_prompts_do_not_fill_the_table_for_good() {
    let gateway = StagePrefixes::default();
    let entries = || gateway.0.lock().entries();
    let mut messages = vec![String::from("a"); MAX_BLOCKS];
    for number in 0..MAX_ENTRIES / MAX_BLOCKS + 2 {
        messages[0] = number.to_string();
        assert!(key(&gateway, &chat(&messages)).is_some());
    }
    assert_eq!(entries(), MAX_ENTRIES);
    assert_eq!(ask(&gateway, 0, 0), ask(&StagePrefixes::default(), 0, 0));

    let keys = Vec::from_iter((0..HALF_LIFE + 100).map(|number| ask(&gateway, 0, number)));
    assert!(entries() < 2 * HALF_LIFE as usize);
    assert_ne!(keys[keys.len() - 1], keys[keys.len() - 2], "the prompt is common");
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(108), ..ProptestConfig::default() })]

    #[test]
    fn the_next_turn_begins_with_the_same_blocks(
        turns in prop::collection::vec((".{1,9}", 1..400usize), 2..6),
    ) {
        let turns = Vec::from_iter(turns.iter().map(|(text, times)| text.repeat(*times)));
        let (earlier, later) = (hashes(chat(&turns[..turns.len() - 1])), hashes(chat(&turns)));
        prop_assert!(later.starts_with(&earlier) && later.len() > earlier.len());
        let other = hashes(chat(&[&["another".into()], &turns[..]].concat()));
        prop_assert!(other.iter().all(|hash| !later.contains(hash)));
    }

    #[test]
    fn damaged_bodies_cause_no_panic(text in ".*", at: prop::sample::Index, byte: u8) {
        let body = json!({"tools": [{"a": [1.5, null]}], "input": [{"content": [text]}, 7], "system": text});
        let mut body = body.to_string().into_bytes();
        let at = at.index(body.len());
        body[at] = byte;
        let gateway = StagePrefixes::default();
        gateway.find_key(&body, 2);
        gateway.find_key(&body[..at], 2);
    }
}

#[test]
#[ignore = "a benchmark, which `make bench-prefix-cost` runs"]
fn measure_the_time_for_a_long_prompt() {
    for (name, messages) in [("one message", 1), ("128 messages", 128)] {
        let gateway = StagePrefixes::default();
        let mut times = Vec::new();
        for number in 0..2000 {
            // Half of the prompts are new, and the others are known.
            let message = text(number * (number % 2), MAX_TEXT_BYTES / messages);
            let body = chat(&vec![message; messages]).to_string();
            let start = Instant::now();
            black_box(gateway.find_key(body.as_bytes(), REPLICAS));
            times.push(start.elapsed());
        }
        times.sort();
        println!(
            "256 KiB in {name}: median {:.2?}, p99 {:.2?}",
            times[1000], times[1980]
        );
    }
}

#[test]
#[ignore = "a benchmark, which `make bench-prefix-cost` runs"]
fn measure_the_memory_for_a_million_prompts() {
    let gateway = StagePrefixes::default();
    let mut messages = vec![String::from("a"); 160];
    let mut most_entries = 0;
    for number in 1..=1_000_000 {
        messages[0] = number.to_string();
        // From time to time, long prompts fill the table.
        let count = if number % 100_000 < 2000 {
            messages.len()
        } else {
            2
        };
        black_box(key(&gateway, &chat(&messages[..count])));
        most_entries = most_entries.max(gateway.0.lock().entries());
        assert!(gateway.0.lock().capacity() < 2 * MAX_ENTRIES);
        if number % 200_000 == 0 || number == 10_000 {
            let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
            let memory = status.lines().find(|line| line.starts_with("VmRSS"));
            println!(
                "{number} different prompts: at most {most_entries} entries, {}",
                memory.unwrap_or_default()
            );
        }
    }
}
