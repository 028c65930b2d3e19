//! Details of a pipeline or node for `mosectl describe`.

mod node;
mod pipeline;
mod spec;

use mosec_api::proto;

pub(crate) use self::node::NodeDescription;
pub(crate) use self::pipeline::PipelineDescription;
use super::audit::AuditReport;

/// Maximum number of events to show, so that the other details stay on the screen.
const MAX_EVENTS: usize = 10;

/// Returns the latest audit records that contain `name`.
fn latest_events(audit: Vec<proto::AuditRecord>, name: &str) -> Vec<AuditReport> {
    let contains_name = |record: &proto::AuditRecord| {
        let mut words = record.by.split('/').chain(record.action.split_whitespace());
        words.any(|word| word == name)
    };
    let mut named: Vec<_> = audit
        .into_iter()
        .filter(contains_name)
        .map(AuditReport::from)
        .collect();
    named.split_off(named.len().saturating_sub(MAX_EVENTS))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use mosec_cli::format::format_size;
    use mosec_types::{NodeId, PipelineName};

    use super::*;
    use crate::report::status::tests::response;

    fn record(index: u64, by: &str, action: &str) -> proto::AuditRecord {
        proto::AuditRecord {
            index,
            at_unix_ms: 1_795_628_100_123,
            by: by.into(),
            action: action.into(),
            refusal: String::new(),
        }
    }

    fn audit_log() -> Vec<proto::AuditRecord> {
        vec![
            record(3, "agent/a", "join with token 1"),
            record(5, "ann", "deploy asr (stages: 2, replicas: 3)"),
            record(9, "ann", "deploy ocr (stages: 2, replicas: 3)"),
            record(11, "ann", "drain node a"),
        ]
    }

    fn spread(by: &str, max: Option<u32>) -> proto::Spread {
        proto::Spread { by: by.into(), max }
    }

    #[test]
    fn the_description_of_a_pipeline_is_complete_and_has_no_secrets() {
        let name = PipelineName::new("ocr").unwrap();
        let mut response = response();
        let spec = response.deployments[0]
            .deployment
            .as_mut()
            .unwrap()
            .spec
            .as_mut()
            .unwrap();
        spec.stages[1].env = vec![proto::Environment {
            variables: BTreeMap::from([("API_KEY".into(), "s3cret".into())]),
        }];
        let (secret, as_file) = ("hf".into(), false);
        spec.stages[1].secrets = [(
            "TOKEN".into(),
            proto::SecretUse {
                name: secret,
                as_file,
            },
        )]
        .into();
        spec.stages[1].max_batch_size = 8;
        spec.stages[1].max_wait_ms = 10;
        spec.stages[1].spread = vec![spread("rack", None), spread("node", Some(1))];
        spec.stages[1].anti_affinity = vec![0];
        spec.rollout.get_or_insert_default().progress_deadline_ms = Some(600_000);
        response.deployments[0].goal = vec![1, 6];
        let found = PipelineDescription::new(&name, response, Vec::new(), audit_log())
            .unwrap()
            .unwrap();
        let text = found.render();
        for words in [
            "pipeline ocr  specification of revision 9\n",
            "code      directory /srv\n",
            "route     /ocr: decode -> find\n",
            "rollout   all replicas at once; progress within 600s\n",
            "spread=rack spread=node(max=1) anti_affinity=decode",
            "server:Stage",
            "6 (deployed with 2)",
            "8 in 10ms",
            "API_KEY TOKEN=secret:hf",
            "back-off",
            "ValueError: no model",
            "revision 9: stage find replica 3 cannot be placed: b is suspect\n",
            "deploy ocr (stages: 2, replicas: 3)",
        ] {
            assert!(text.contains(words), "{words:?} is missing:\n{text}");
        }
        let json = serde_json::to_string(&found).unwrap();
        for words in ["s3cret", "asr"] {
            assert!(
                !text.contains(words) && !json.contains(words),
                "{words}\n{text}{json}"
            );
        }
        assert_eq!(found.events.len(), 1);
        let other = PipelineName::new("none").unwrap();
        let none = PipelineDescription::new(&other, crate::report::status::tests::response(), vec![], vec![]);
        assert!(none.unwrap().is_none());
    }

    #[test]
    fn the_description_of_a_node_includes_its_replicas() {
        let mut response = response();
        let node = response.nodes[0].node.as_mut().unwrap();
        node.capacity = Some(proto::Capacity {
            gpus: vec![proto::Gpu {
                model: "H100".into(),
                memory: 80 << 30,
            }],
            cpus: 8000,
            memory: 3 << 29,
            ..Default::default()
        });
        let placements = &mut response.deployments[0].deployment.as_mut().unwrap().placements;
        let here = placements
            .iter_mut()
            .find(|placement| placement.node == "a" && placement.stage == 1);
        here.unwrap().gpus = vec![0];
        let a = NodeId::new("a").unwrap();
        let found = NodeDescription::new(&a, response, audit_log()).unwrap().unwrap();
        let text = found.render();
        for words in [
            "node a  up  last contact 0.4s ago\n",
            "labels gpu=h200\n",
            "cpus 8  memory 1.5GiB\n",
            "H100   80GiB   ocr/find/1",
            "ocr       9",
            "drain node a",
            "join with token 1",
        ] {
            assert!(text.contains(words), "{words:?} is missing:\n{text}");
        }
        let json = serde_json::to_value(&found).unwrap();
        assert_eq!(
            (&json["replicas"][0]["stage"], &json["node"]["name"]),
            (&"decode".into(), &"a".into())
        );
        let none = NodeDescription::new(
            &NodeId::new("z").unwrap(),
            crate::report::status::tests::response(),
            vec![],
        );
        assert!(none.unwrap().is_none());
    }

    #[test]
    fn only_the_newest_events_are_shown() {
        let many = (0..30)
            .map(|index| record(index, "ann", "scale ocr find=2"))
            .collect();
        let events = latest_events(many, "ocr");
        assert_eq!((events.len(), events[9].entry), (MAX_EVENTS, 29));
    }

    #[test]
    fn sizes_have_few_digits() {
        let cases = [
            (0, "0B"),
            (1023, "1023B"),
            (10 << 20, "10MiB"),
            (85_520_809_984, "79.6GiB"),
        ];
        for (bytes, text) in cases {
            assert_eq!(format_size(bytes), text);
        }
    }
}
