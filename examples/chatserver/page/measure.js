// The facts that the page derives from the responses of a scene.
// A side is all requests of one route. Times are in ms since the start of the scene.

import { ownRun } from "/page/words.js";

/** @typedef {import("/page/race.js").SceneRequest} SceneRequest */

const jitter = 250; // ms; the end of one response can reach the page after the start of the next

/**
 * calledModel reports whether the server has called the model for a request.
 * An answer that was stopped or has failed has still cost its call.
 * @param {SceneRequest} request
 */
export function calledModel({ started, role }) {
  const passedTheGuard = started !== undefined || role !== "";
  return passedTheGuard && ownRun(role);
}

/**
 * mayHaveCalledModel reports whether a request was stopped before its response began.
 * The denial is the same whether the request was waiting for the lock or for the model.
 * @param {SceneRequest} request
 */
export function mayHaveCalledModel({ started, error }) {
  return started === undefined && error?.code === "interrupted";
}

/**
 * overlaps reports whether the model has answered a request during another answer of its session.
 * @param {SceneRequest} request
 * @param {SceneRequest[]} side
 * @param {number} now
 */
export function overlaps(request, side, now) {
  if (!hasOwnAnswer(request)) return false;
  return rivals(request, side).some((rival) => ranDuring(rival, request.started, request.ended ?? now, now));
}

/**
 * waitedForLock reports whether the time before a response was a wait for the lock, and not
 * a delay of the network or the model. It requires a server that lets requests wait.
 * @param {SceneRequest} request
 * @param {SceneRequest[]} side
 * @param {number} now
 */
export function waitedForLock(request, side, now) {
  if (request.role) return request.role === "queued";
  if (request.error?.code === "session_busy") return true;

  // Without a response that says so, the only evidence is the answer of another lock holder.
  return holders(request, side).some((holder) => ranDuring(holder, request.sent, request.ended ?? now, now));
}

/**
 * waitStart returns the time from which a delay counts as a wait for the lock. The lock was free
 * before the leader took it, so the delay until the leader's response is not counted.
 * @param {SceneRequest} request
 * @param {SceneRequest[]} side
 */
export function waitStart(request, side) {
  const end = request.started ?? request.ended ?? Infinity;
  const leader = holders(request, side).find((holder) => holder.role === "leader" && holder.started < end);
  return Math.max(request.sent, leader?.started ?? 0);
}

/**
 * isBlocked reports whether a request has no response yet, while another request holds its lock.
 * @param {SceneRequest} request
 * @param {SceneRequest[]} side
 * @param {number} now
 */
export function isBlocked(request, side, now) {
  if (request.status !== 0 || request.ended !== undefined) return false;
  return holders(request, side).some((holder) => now - (holder.ended ?? now) < jitter);
}

/**
 * failureOf returns the words under which the page counts a failed request, or "" for another request.
 * @param {SceneRequest} request
 */
export function failureOf({ error }) {
  if (!error) return "";
  if (error.code === "interrupted") return "stopped";
  return error.status ? `got ${error.status}` : "failed";
}

/** @param {SceneRequest} request */
function hasOwnAnswer({ started, role }) {
  return started !== undefined && ownRun(role);
}

// rivals returns the other requests of the same session for which the model has begun an answer.
function rivals(request, side) {
  return side.filter((other) => other !== request && other.user === request.user && hasOwnAnswer(other));
}

// holders returns the rivals that can make a request wait. A rival without a role has no lock,
// and a rival with the same question shares its answer.
function holders(request, side) {
  return rivals(request, side).filter((rival) => rival.role !== "" && rival.question !== request.question);
}

// ranDuring reports whether the answer to a request ran for longer than jitter between two times.
function ranDuring({ started, ended }, from, to, now) {
  return Math.min(to, ended ?? now) - Math.max(from, started) > jitter;
}
