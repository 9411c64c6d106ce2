-- Settles or cancels a reservation.
--
-- KEYS, ARGV[1..2]  see reservation.lua
-- ARGV[3]  tokens to charge instead of the reserved amount, or "" to cancel
-- ARGV[4]  "1" if a copy of the reserve command may still arrive
--
-- Replies 1, or 0 if the reservation does not exist.

-- include reservation.lua

-- leave_tombstone makes a delayed reserve command do nothing.
local function leave_tombstone()
  call('ZADD', KEYS[2], format('%d', now - retention + tombstone_life), id)
  call('HSET', KEYS[1], field, 'x')
  -- The zset must live as long as the hash.
  local left = call('PTTL', KEYS[1])
  if left < retention then
    left = retention
    call('PEXPIRE', KEYS[1], left)
  end
  if call('PTTL', KEYS[2]) < left then
    call('PEXPIRE', KEYS[2], format('%d', left))
  end
end

local expires = call('ZSCORE', KEYS[2], id)
local record = call('HGET', KEYS[1], field)
if not expires or tonumber(expires) <= now - retention or record == 'x' then
  if ARGV[3] == '' then
    leave_tombstone()
  end
  return 0
end
call('ZREM', KEYS[2], id)
if not record then
  return 1
end
call('HDEL', KEYS[1], field)
if ARGV[4] == '1' then
  leave_tombstone()
end

local tokens = tonumber(ARGV[3])
local delta = {t = (tokens or 0) - tonumber(string.match(record, '%S+')), r = tokens and 0 or -1}
local names, kinds, starts = {}, {}, {}
for kind, name, start in string.gmatch(record, '(%l) (%S+) (%S+)') do
  if delta[kind] ~= 0 then
    names[#names + 1], kinds[#names + 1], starts[#names + 1] = name, kind, tonumber(start)
  end
end
if #names == 0 then
  return 1
end
local fields = {}
for i, stored in ipairs(call('HMGET', KEYS[1], unpack(names))) do
  if stored then
    local window, spent, previous_window, previous_spent = string.match(stored, '(%S+) (%S+) (%S+) (%S+)')
    window, spent, previous_window, previous_spent = tonumber(window), tonumber(spent), tonumber(previous_window), tonumber(previous_spent)
    if starts[i] >= window then
      spent = math.min(math.max(0, spent + delta[kinds[i]]), 2 ^ 53)
    elseif starts[i] == previous_window then
      previous_spent = math.min(math.max(0, previous_spent + delta[kinds[i]]), 2 ^ 53)
    end
    fields[#fields + 1] = names[i]
    fields[#fields + 1] = format('%d %d %d %d', window, spent, previous_window, previous_spent)
  end
end
if #fields > 0 then
  call('HSET', KEYS[1], unpack(fields))
end
return 1
