-- Finds a call with the same work. Requires queue.lua.
--
-- A call with Work or Interrupt has the token "random.address.work". address identifies
-- the inbox of its process. work can be empty, and has the prefix "!" if the call
-- interrupts. Other calls have the token "random".

-- parse_token returns the address and the work, or nothing for a plain token.
local function parse_token(token)
  return string.match(token, '^%w+%.(%w+)%.!?(.*)$')
end

-- find_same_work returns the holder, or else the oldest waiter, that has this work and
-- a live process. work must not be empty. except lists tokens to skip, each between spaces.
local function find_same_work(token, owner, waiters, work, inbox_prefix, except, now_us)
  local function matches(other)
    if not string.find(other, work, 1, true) then -- parse_token is too slow for a long queue
      return false
    end
    local address, other_work = parse_token(other)
    return other_work == work and other ~= token and not string.find(except, ' ' .. other .. ' ', 1, true)
      and is_alive(inbox_prefix .. address)
  end
  local function is_waiting(other)
    local deadline = string.match(redis.call('HGET', KEYS[5], other) or '', '^%d+')
    return deadline and tonumber(deadline) >= now_us
  end
  if owner and matches(owner) then
    return owner
  end
  for _, other in ipairs(waiters) do
    if matches(other) and is_waiting(other) then
      return other
    end
  end
end
