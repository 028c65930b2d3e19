use super::*;

#[test]
fn new_specification_fields_need_a_later_format() {
    use crate::fixtures::{pipeline, stage};
    let deploy = |spec| crate::fixtures::deploy(&spec, 1);
    let plain = pipeline("p", vec![stage("A", 1), stage("B", 1)]);
    assert_eq!(deploy(plain.clone()).format(), FIRST);
    let mut separated = plain.clone();
    separated.stages[1].anti_affinity = vec![mosec_types::StageIndex(0)];
    assert_eq!(deploy(separated).format(), SECOND);
    let mut limited = plain.clone();
    limited.stages[1].max_requests = Some(1);
    assert_eq!(deploy(limited).format(), SECOND);
    let mut with_args = plain.clone();
    with_args.stages[1].args = Some(r#"{"a":1}"#.into());
    assert_eq!(deploy(with_args).adapted_to(SECOND).format(), THIRD);
    let mut with_features = plain.clone();
    with_features.required_features.insert("later".into());
    assert_eq!(deploy(with_features).adapted_to(THIRD).format(), Format(4));
    let mut with_engine = plain.clone();
    with_engine.stages[1].engine = Some(mosec_types::spec::EngineSpec::new("serve {socket}"));
    assert_eq!(deploy(with_engine.clone()).adapted_to(THIRD).format(), THIRD);
    let adapted = deploy(with_engine).adapted_to(SECOND);
    assert_eq!(adapted.format(), SECOND);
    assert!(!serde_json::to_string(&adapted).unwrap().contains("rules"));
    let mut with_deadline = plain;
    with_deadline.rollout.progress_deadline = Some(std::time::Duration::from_secs(1));
    assert_eq!(deploy(with_deadline).format(), SECOND);
}

#[test]
fn rollback_is_compatible_with_earlier_builds() {
    let rollback = Command::Rollback {
        pipeline: mosec_types::PipelineName::new("p").unwrap(),
        to: None,
        healthy_deadline_ms: 1,
        origin: Default::default(),
        skip_canary: true,
        is_limited: false,
    };
    assert_eq!(rollback.format(), SECOND);
    assert_eq!(rollback.clone().adapted_to(SECOND), rollback);
    let adapted = rollback.adapted_to(FIRST);
    assert_eq!(adapted.format(), FIRST);
    let text = serde_json::to_string(&adapted).unwrap();
    assert!(!text.contains("skip_canary"), "{text}");
    assert_eq!(serde_json::from_str::<Command>(&text).unwrap(), adapted);
}

#[test]
fn command_is_adapted_to_the_current_format() {
    let registration = Command::RegisterNode {
        id: crate::fixtures::node_id("a"),
        incarnation: mosec_types::Incarnation(1),
        address: "a:1".into(),
        labels: Default::default(),
        capacity: Default::default(),
        build: Some("9.9.9".into()),
    };
    assert_eq!(registration.format(), SECOND);
    assert_eq!(registration.clone().adapted_to(SECOND), registration);
    let mut with_reason = registration.clone();
    if let Command::RegisterNode { capacity, .. } = &mut with_reason {
        let reason = "lost".into();
        capacity.unusable_gpus = vec![mosec_types::resources::UnusableGpu { number: 0, reason }];
    }
    assert_eq!(with_reason.clone().adapted_to(THIRD).format(), THIRD);
    assert_eq!(with_reason.adapted_to(SECOND), registration);
    let adapted = registration.adapted_to(FIRST);
    assert_eq!(adapted.format(), FIRST);
    // Earlier builds do not write this field.
    let text = serde_json::to_string(&adapted).unwrap();
    assert!(!text.contains("build"), "{text}");
}
