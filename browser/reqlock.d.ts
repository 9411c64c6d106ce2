/** createClient returns a client for one conversation or one form. */
export function createClient(options?: Options): Client;

/**
 * check resolves to its argument, unless that is a response with an error status. Then it rejects
 * with a ReqlockError, whether the body is a denial or a proxy's HTML page.
 */
export function check<R extends Response | null>(response: R): Promise<R>;

/**
 * events yields the server-sent events of a response that have data. It throws the errors of check
 * and of the read. `event` defaults to "message", and `id` is the latest ID or "". null has no events.
 */
export function events(response: Response | null): AsyncGenerator<{ event: string; data: string; id: string }, void, undefined>;

export interface Options {
  /** The route of Guard.Resume. Without it, a stream fails if it breaks after its first event. */
  streamURL?: string | URL;
  /** The route of Guard.Stop. */
  stopURL?: string | URL;
  /**
   * Whether the server replays every route that this client calls. If so, the client also repeats a request that may
   * have run: after a gateway error, or beside a slow attempt. By default, a call is idempotent if the client has a
   * streamURL, or if the call has the caller's own Idempotency-Key.
   */
  idempotent?: boolean;
  /** Headers that are set on every request. A function is called for each attempt, so it can refresh a token. */
  headers?: HeadersInit | (() => HeadersInit | Promise<HeadersInit>);
  /** A replacement for the global fetch. */
  fetch?: (url: string, init: RequestInit) => Promise<Response>;
  /**
   * Receives "retrying" when a call starts to wait or to reconnect. Receives "connected" when no call
   * does so any more, also if the last one has failed.
   */
  onStatus?: (status: "retrying" | "connected") => void;
}

export interface Client {
  /** Sends a request with an Idempotency-Key, retries it, and reconnects its event stream. */
  fetch: (input: string | URL | Request, init?: RequestInit) => Promise<Response>;
  /** Resolves to the running answer from its start, or to null if no answer is running. */
  resume: (init?: RequestInit) => Promise<Response | null>;
  /**
   * Stops this client's running messages, and the answer that it has resumed. Resolves to
   * whether the server has interrupted a request.
   */
  stop: () => Promise<boolean>;
}

/** The error of a call or of a read. Its name is "ReqlockError". */
export interface ReqlockError extends Error {
  /** The server's reason, such as "interrupted", or else "network", "redirect" or "bad_response". */
  code: string;
  /** The Idempotency-Key of the call, for a later attempt. */
  idempotencyKey?: string;
}
