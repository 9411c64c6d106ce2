-- Changes the amount that counts under one limit, but not below the running reservations.
--
-- KEYS, ARGV[1]  see reservation.lua
-- ARGV[2]  ID of the adjustment; a repeat within five minutes has no effect
-- ARGV[3]  amount to add
-- ARGV[4]  name of the limit
-- ARGV[5]  window, as in reserve.lua
--
-- Replies 1.

-- include reservation.lua
-- include counter.lua

if call('HGET', KEYS[1], field) then
  return 1
end
local delta, name = tonumber(ARGV[3]), ARGV[4]
call('HDEL', KEYS[1], '~' .. name)
local window, spent, previous_window, previous_spent, window_end, length = read_counter(name, call('HGET', KEYS[1], name), ARGV[5])

local running, previous_running = 0, 0
for _, other in ipairs(delta < 0 and call('ZRANGE', KEYS[2], format('(%d', now), '+inf', 'BYSCORE') or {}) do
  local record = call('HGET', KEYS[1], '=' .. other) or ''
  for kind, charged, start in string.gmatch(record, '(%l) (%S+) (%S+)') do
    if charged == name then
      local amount = kind == 't' and tonumber(string.match(record, '%S+')) or 1
      if tonumber(start) >= window then
        running = running + amount
      elseif tonumber(start) == previous_window then
        previous_running = previous_running + amount
      end
    end
  end
end

local wanted = spent + delta
spent = math.min(math.max(wanted, math.min(running, spent)), 2 ^ 53)
if length and wanted < spent then -- the rest comes from the previous window, which counts only in part
  local elapsed = math.max(0, now - window)
  local target = math.max(0, decayed(previous_spent, elapsed, length) + wanted - spent)
  previous_spent = math.min(previous_spent, math.max(math.floor(1.0 * target * length / (length - elapsed) + 0.5), previous_running))
end

-- The ID is stored like a cancelled reservation, which the scripts of every release sweep.
-- An account that only gets adjustments is swept here.
for _, other in ipairs(call('ZRANGE', KEYS[2], '-inf', format('%d', now - retention), 'BYSCORE', 'LIMIT', 0, 10)) do
  call('ZREM', KEYS[2], other)
  call('HDEL', KEYS[1], '=' .. other)
end
call('HSET', KEYS[1], field, 'x', name, format('%d %d %d %d', window, spent, previous_window, previous_spent))
call('ZADD', KEYS[2], format('%d', now - retention / 2), id)
local life = format('%d', math.max(call('PTTL', KEYS[1]), retention, window_end + (length or 0) - now))
call('PEXPIRE', KEYS[1], life)
call('PEXPIRE', KEYS[2], life)
return 1
