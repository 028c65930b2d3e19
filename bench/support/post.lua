-- Sends the same request repeatedly. Prints the results as one line of JSON, which run.py checks. REQUEST_FILE contains
-- the body of the request. There is no function `response`, because calling it for each response takes more CPU time than
-- the fastest servers.
local file = assert(io.open(os.getenv("REQUEST_FILE"), "rb"))
wrk.method = "POST"
wrk.headers["Content-Type"] = "application/json"
wrk.body = file:read("*a")
file:close()

-- Each thread sends its requests to another gateway: 127.0.0.1, 127.0.0.2 and so on.
local threads = 0
function setup(thread)
  threads = threads + 1
  thread.addr = wrk.lookup("127.0.0." .. threads, wrk.port)[1]
end

function done(summary, latency, requests)
  local errors = summary.errors
  io.write(string.format(
    '\nRESULT {"requests": %d, "micros": %d, "p50": %f, "p99": %f, "bytes": %d, "bad_status": %d, "broken": %d}\n',
    summary.requests, summary.duration, latency:percentile(50), latency:percentile(99), summary.bytes, errors.status,
    errors.connect + errors.read + errors.write + errors.timeout))
end
