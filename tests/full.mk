# The parts of `make test-full`. Each is a job of the GitHub workflow. Divide a part before it takes an hour.

# Queues, batches, streams, calls and jobs: the path of a request.
part.requests := test-python test-python-slow test-calls test-generation
part.jobs := test-jobs
part.cluster := test-cluster test-timing test-links

part.hosts := test-hosts test-observability test-containers
part.portable := test-portable check-macos
part.builds := test-install test-loom test-releases
part.examples := test-examples test-web test-recipes
part.models := test-models test-tensors
part.behavior-1 := test-behavior SHARD=1/4
part.behavior-2 := test-behavior SHARD=2/4
part.behavior-3 := test-behavior SHARD=3/4
part.behavior-4 := test-behavior SHARD=4/4
part.compose := test-compose
part.kubernetes := test-kubernetes

ALL_PARTS := $(sort $(patsubst part.%,%,$(filter part.%,$(.VARIABLES))))
# Empty means all, also for `make bench-report`, which has other parts.
PARTS :=
part_arguments = $(or $(part.$1),$(error there is no part "$1": set PARTS to some of $(ALL_PARTS)))

test-full: ## run the long form of all suites, or only some parts, as with PARTS="requests jobs cluster"
	@failed=; $(foreach part,$(or $(PARTS),$(ALL_PARTS)),\
	  $(MAKE) --no-print-directory --keep-going FULL=1 $(call part_arguments,$(part)) || failed="$$failed $(part)";) \
	  test -z "$$failed" || { echo "== these parts have failed:$$failed" >&2; exit 1; }
