-- wrk ... -- FILE TEXT: send the requests in FILE in turn, and count the answers that lack TEXT.
local threads, requests, sent, text = {}, {}, 0, ""
wrong = 0

function setup(thread)
  table.insert(threads, thread)
end

function init(args)
  for one in io.open(args[1], "rb"):read("*a"):gmatch("%Z+") do
    table.insert(requests, one)
  end
  text = args[2]
end

function request()
  sent = sent + 1
  return requests[(sent - 1) % #requests + 1]
end

function response(status, headers, body)
  if status ~= 200 or not body:find(text, 1, true) then
    wrong = wrong + 1
  end
end

function done(summary, latency)
  local errors = summary.errors
  local failed = threads[1]:get("wrong") + errors.connect + errors.read + errors.write + errors.timeout
  print(summary.requests, failed, summary.duration, latency:percentile(99))
end
