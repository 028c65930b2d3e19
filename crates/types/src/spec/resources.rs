//! Checks the resources that a stage requires.

use super::Problems;
use crate::resources::{MAX_GPUS, ResourceRequirements, WHOLE_GPU};

impl ResourceRequirements {
    pub(super) fn validate(&self, at: &str, problems: &mut Problems) {
        let limit = MAX_GPUS as u32 * WHOLE_GPU;
        let is_valid_share = self.gpus < WHOLE_GPU || self.gpus.is_multiple_of(WHOLE_GPU);
        problems.check(is_valid_share && self.gpus <= limit, &format!("{at}.gpus"), || {
            let gpus = f64::from(self.gpus) / f64::from(WHOLE_GPU);
            format!(
                "expected a fraction of one GPU, such as 0.25, or 1 to {MAX_GPUS} whole GPUs, found {gpus}"
            )
        });
        problems.check(
            self.gpu_memory == 0 || self.gpus > 0,
            &format!("{at}.gpu_memory"),
            || "requires gpus: set the number of GPUs that each replica uses".into(),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_cannot_use_one_gpu_and_a_fraction() {
        let invalid_key = |gpus, gpu_memory| {
            let needs = ResourceRequirements {
                gpus,
                gpu_memory,
                ..Default::default()
            };
            let mut problems = Problems::with_limit(1);
            needs.validate("s", &mut problems);
            problems.into_result().map_err(|error| error.path)
        };
        for gpus in [0, 1, 99, 100, 800, 3200] {
            assert_eq!(invalid_key(gpus, 0), Ok(()), "{gpus}");
        }
        for gpus in [101, 250, 3300] {
            assert_eq!(invalid_key(gpus, 0), Err("s.gpus".into()), "{gpus}");
        }
        assert_eq!(invalid_key(0, 1), Err("s.gpu_memory".into()));
        assert_eq!(invalid_key(50, 1), Ok(()));
    }
}
