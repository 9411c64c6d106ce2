-- Applies one update of a session, removes expired sessions, and grants the free slots.
-- internal/stores/slotpool/session.go describes the arguments, and memory in pool.go has the same rules.
--
-- KEYS[1]  sorted set in which every score is 0. The fields of a member are separated by spaces:
--   s <session> <seq> <stale> <size> <per tenant> <updated> <expires> <grants>   a process
--   w <session> <id> <tenant> <arrival>   a waiting ticket
--   q <tenant> <arrival> <session> <id>   the same ticket, in the order of its tenant's queue
--   h <session> <id> <tenant>             a slot that is held
--   u <tenant> <session> <id>             the same slot, by tenant
--   r <position> <tenant>                 the rotation of the tenants that wait
--   t <tenant> <position>                 the same position, by tenant
--   p <tenant> <position>                 a tenant that waits at PerTenant, parked outside the rotation
--   g <time>                              the end of the grace period after a loss of data
-- Times are the server's, in µs. <id>, <arrival> and <position> have 16 digits, so that they sort.
-- With one key, a pool is never evicted or migrated in part, and it needs no counters.
--
-- <grants> is "<n>,<id>,<id>...": the number of slots that the session held after its latest update
-- (-1 if unknown), and the tickets that other sessions have granted since.
--
-- The script of release fc3b53a can act on the same pool. Its sessions have no <grants>, it notes no
-- grants, and it ignores parked tenants. So no tenant is parked while such a session exists, and a
-- session gets all its held IDs if <grants> does not add up to its slots.
--
-- ARGV[1..11]  session, seq, acked, known, reset, TTL in ms, retention in ms, Size, PerTenant,
--              MaxQueue, and the limit of all waiting tickets
-- ARGV[12]     holders: "<id> <tenant>," for each
-- ARGV[13]     leaves: "<id>," for each
-- ARGV[14]     arrivals: "<id> <tenant> <age in µs>," for each
--
-- Replies {stale, smallest Size, {granted IDs}, {rejected IDs}}.

local call, key = redis.call, KEYS[1]
local session, seq, acked = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3])
local known, reset, ttl, retention = ARGV[4] == '1', ARGV[5] == '1', ARGV[6] * 1000, tonumber(ARGV[7])
local size, per_tenant = tonumber(ARGV[8]), tonumber(ARGV[9])
local max_queue, max_waiting = tonumber(ARGV[10]), tonumber(ARGV[11])
local time = call('TIME')
local now = time[1] * 1000000 + time[2]

-- A session with waiting tickets polls. After max_silence it is probably dead, and its tickets
-- would take slots that nobody uses.
local max_silence, grace = 1000000, math.min(ttl, 2000000)

local function digits(n) return string.format('%016d', n) end
local function join(...) return table.concat({...}, ' ') end
local function add(member, twin) call('ZADD', key, 0, member, 0, twin or member) end
local function remove(...) call('ZREM', key, ...) end
local function count(prefix) return call('ZLEXCOUNT', key, '(' .. prefix .. ' ', '(' .. prefix .. '!') end

local function list(prefix, limit)
  return call('ZRANGE', key, '(' .. prefix .. ' ', '(' .. prefix .. '!', 'BYLEX', 'LIMIT', 0, limit or -1)
end

local function first(prefix) return list(prefix, 1)[1] end

-- fields returns the fields of a member after its kind.
local function fields(member)
  local all = {}
  for field in string.gmatch(member, ' (%S+)') do all[#all + 1] = field end
  return unpack(all)
end

local function place(tenant, position) add(join('r', position, tenant), join('t', tenant, position)) end

-- Positions follow the clock, so that they also come after the positions of parked tenants.
local last_position = now
local function join_rotation(tenant)
  if first(join('t', tenant)) or first(join('p', tenant)) then return end
  local last = call('ZRANGE', key, '(r!', '(r ', 'BYLEX', 'REV', 'LIMIT', 0, 1)[1]
  last_position = math.max(last_position, last and tonumber((fields(last))) or 0) + 1
  place(tenant, digits(last_position))
end

-- unpark removes a list of "p" members. The tenants that still wait return to their positions.
local function unpark(members)
  for _, member in ipairs(members) do
    local tenant, position = fields(member)
    remove(member)
    if first(join('q', tenant)) and not first(join('t', tenant)) then place(tenant, position) end
  end
end

local function leave_rotation(tenant)
  local member = first(join('t', tenant))
  if member then remove(member, join('r', select(2, fields(member)), tenant)) end
end

local function hold(owner, id, tenant) add(join('h', owner, id, tenant), join('u', tenant, owner, id)) end

-- release removes a list of "h" members.
local function release(members)
  for _, member in ipairs(members) do
    local owner, id, tenant = fields(member)
    remove(member, join('u', tenant, owner, id))
    unpark(list(join('p', tenant)))
  end
end

-- dequeue removes a list of "w" members, and returns their number.
local function dequeue(members)
  for _, member in ipairs(members) do
    local owner, id, tenant, arrival = fields(member)
    remove(member, join('q', tenant, arrival, owner, id))
    if not first(join('q', tenant)) then
      leave_rotation(tenant)
      unpark(list(join('p', tenant)))
    end
  end
  return #members
end

local function remove_entries(owner)
  release(list(join('h', owner)))
  dequeue(list(join('w', owner)))
end

-- grant gives each free slot to the first tenant that is below PerTenant, and returns the number
-- of slots that stay free. If that tenant has more waiting tickets, it moves to the end.
local may_park = true
local skipped = 'r ' -- without parking, the tenants up to this member are at their limit
local granted = {} -- lists of IDs, by session
local function grant(free)
  while free > 0 do
    local next = call('ZRANGE', key, '(' .. skipped, '(r!', 'BYLEX', 'LIMIT', 0, 1)[1]
    if not next then break end
    local position, tenant = fields(next)
    local at_limit = per_tenant < size and count(join('u', tenant)) >= per_tenant
    if at_limit and may_park then
      remove(next, join('t', tenant, position))
      add(join('p', tenant, position))
    elseif at_limit then
      skipped = next
    else
      local queue = list(join('q', tenant), 2)
      local _, arrival, owner, id = fields(queue[1])
      remove(queue[1], join('w', owner, id, tenant, arrival))
      hold(owner, id, tenant)
      granted[owner] = granted[owner] or {}
      table.insert(granted[owner], id)
      leave_rotation(tenant)
      if queue[2] then join_rotation(tenant) end
      free = free - 1
    end
  end
  return free
end

-- A server with full memory must still renew and release slots. It lets a script continue if the
-- first write is a deletion.
remove('')

local sessions, own_member = list('s'), first(join('s', session))
local own_seq, stale, own_grants = 0, true, nil
if own_member then
  local _, stored_seq, stored_stale, _, _, _, _, grants = fields(own_member)
  own_seq, stale, own_grants = tonumber(stored_seq), stored_stale == '1', grants
  if own_seq > seq then return {1, size, {}, {}} end -- the process has abandoned this update
  remove(own_member)
end
local repeated = own_seq == seq
if reset and not repeated then
  stale = false
elseif own_seq < seq - 1 then
  stale = true
end
local own_fields = join('s', session, ARGV[2], stale and 1 or 0, size, per_tenant, digits(now), digits(now + ttl))
add(join(own_fields, -1))

local last_expiry, expired_per_tenant = now + ttl, per_tenant
local noting = {} -- the "s" members that have <grants>, by session
for _, member in ipairs(sessions) do
  local other, other_seq, _, other_size, other_per_tenant, updated, expires, grants = fields(member)
  if other ~= session and not grants then may_park = false end
  if other ~= session and tonumber(expires) <= now then
    remove(member)
    remove_entries(other)
    expired_per_tenant = math.min(expired_per_tenant, tonumber(other_per_tenant))
  elseif other ~= session then
    size, per_tenant = math.min(size, tonumber(other_size)), math.min(per_tenant, tonumber(other_per_tenant))
    last_expiry = math.max(last_expiry, tonumber(expires))
    if now - updated > max_silence and dequeue(list(join('w', other))) > 0 then
      remove(member)
      add(join('s', other, other_seq, 1, other_size, other_per_tenant, updated, expires) .. (grants and ' -1' or ''))
    elseif grants then
      noting[other] = member
    end
  end
end
if not may_park or expired_per_tenant < per_tenant then unpark(list('p')) end
call('PEXPIRE', key, string.format('%d', math.floor((last_expiry - now) / 1000) + retention))

-- After a loss of data, no slot is granted until the running holders have registered again.
local pause = first('g')
local lost = acked > own_seq or known and #sessions == 0
if pause and (lost or tonumber((fields(pause))) <= now) then
  remove(pause)
  pause = nil
end
if lost then
  pause = join('g', digits(now + grace))
  add(pause)
end
if stale then return {1, size, {}, {}} end

-- earlier holds the IDs that were granted between the two updates, or is nil if some are unknown.
local earlier = {}
if not reset then
  for field in string.gmatch(own_grants or '-1', '[^,]+') do earlier[#earlier + 1] = tonumber(field) end
  local reported = table.remove(earlier, 1)
  if reported < 0 or reported + #earlier ~= count(join('h', session)) then earlier = nil end
end

if not repeated then
  if reset then remove_entries(session) end
  for id, tenant in string.gmatch(ARGV[12], '(%d+) (%w+),') do hold(session, id, tenant) end
  for id in string.gmatch(ARGV[13], '(%d+),') do
    release(list(join('h', session, id)))
    dequeue(list(join('w', session, id)))
  end
end

local free, rejected = grant(pause and 0 or size - count('h')), {}
for id, tenant, age in string.gmatch(ARGV[14], '(%d+) (%w+) (%d+),') do
  if repeated then
    if not first(join('w', session, id)) and not first(join('h', session, id)) then
      rejected[#rejected + 1] = tonumber(id)
    end
  elseif count(join('q', tenant)) >= max_queue or count('q') >= max_waiting then
    rejected[#rejected + 1] = tonumber(id)
  else
    local arrival = digits(now - age)
    add(join('w', session, id, tenant, arrival), join('q', tenant, arrival, session, id))
    join_rotation(tenant)
    free = grant(free)
  end
end
for owner, ids in pairs(granted) do
  if noting[owner] then
    remove(noting[owner])
    add(noting[owner] .. ',' .. table.concat(ids, ','))
  end
end

-- The reply to a repeated update may reach nobody, so the next reply is also complete.
if not repeated then
  add(join(own_fields, count(join('h', session))))
  remove(join(own_fields, -1))
end
local held = not repeated and earlier
if held then
  for _, id in ipairs(granted[session] or {}) do held[#held + 1] = tonumber(id) end
else
  held = {}
  for i, member in ipairs(list(join('h', session))) do held[i] = tonumber((select(2, fields(member)))) end
end
return {0, size, held, rejected}
