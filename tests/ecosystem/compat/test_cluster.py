"""Runs scripts of other tests with a cluster of two agents. Clients must see no difference to a single server."""

import re

import test_batches
import test_errors
import test_http
import test_http2
import test_lifecycle
import test_mixins
import test_routes
import test_sse
from harness import Difference, on_cluster

WORKING_DIRECTORY = Difference(
    "* / working directory",
    "services",
    re.compile("service-[0-9a-f]{64}"),
    "announced: workers run in their pipeline's copy of the code",
)

test_unknown_paths_and_methods_are_rejected = on_cluster(test_http.test_unknown_paths_and_methods_are_rejected)
test_bodies_are_decoded_and_encoded = on_cluster(test_http.test_bodies_are_decoded_and_encoded)
test_features_of_http_1_are_supported = on_cluster(test_http.test_features_of_http_1_are_supported)
test_bodies_above_the_limit_are_rejected = on_cluster(test_http.test_bodies_above_the_limit_are_rejected)
test_http2_requests_share_a_connection = on_cluster(test_http2.test_http2_requests_share_a_connection)
test_mixins_decode_requests_and_encode_responses = on_cluster(
    test_mixins.test_mixins_decode_requests_and_encode_responses
)
test_payloads_in_redis_are_deleted = on_cluster(test_mixins.test_payloads_in_redis_are_deleted)
test_codecs_depend_on_the_position_in_the_route = on_cluster(
    test_routes.test_codecs_depend_on_the_position_in_the_route
)
test_stages_run_in_the_order_of_append_worker = on_cluster(test_routes.test_stages_run_in_the_order_of_append_worker)
test_workers_use_the_search_path_of_the_script = on_cluster(
    test_lifecycle.test_workers_use_the_search_path_of_the_script
)
test_errors_of_workers_determine_the_response = on_cluster(test_errors.test_errors_of_workers_determine_the_response)
test_workers_get_the_same_attributes_and_data = on_cluster(
    test_errors.test_workers_get_the_same_attributes_and_data, differs=[WORKING_DIRECTORY]
)
test_invalid_item_does_not_fail_its_batch = on_cluster(test_batches.test_invalid_item_does_not_fail_its_batch)
test_batch_results_must_match_the_requests = on_cluster(test_batches.test_batch_results_must_match_the_requests)
test_events_have_the_same_format = on_cluster(test_sse.test_events_have_the_same_format)
test_errors_are_sent_as_events = on_cluster(test_sse.test_errors_are_sent_as_events)
test_only_the_last_stage_can_send_events = on_cluster(test_sse.test_only_the_last_stage_can_send_events)
test_worker_crash_ends_its_stream_with_an_error = on_cluster(test_sse.test_worker_crash_ends_its_stream_with_an_error)
