// What the page's URL says: the token, and the job to show.

const fragment = () => new URLSearchParams(location.hash.slice(1));
const readToken = () => /[?#&]token=(\w+)/.exec(location.href)?.[1];

/** The access token, if the URL has one. */
export const token = readToken();

/** When a token of `dlc dashboard` expires, in seconds since 1970. */
export const expiry = /^(\d+)_/.exec(token ?? "")?.[1];

/** Returns the id of the job whose page is shown, or `null` for the overview. */
export function currentJob() {
  const job = fragment().get("job");
  return /^\d+$/.test(job ?? "") ? Number(job) : null;
}

/** Returns the link to the page of `job`, or without it to the overview. */
export function linkTo(job) {
  const parameters = fragment();
  if (job == null) parameters.delete("job");
  else parameters.set("job", job);
  return `#${parameters}`;
}

// Move the token into the fragment, so that a reload cannot send it to an impostor on this port.
// With HTTPS, the certificate protects the token instead.
if (token && location.protocol === "http:") {
  const parameters = fragment();
  parameters.set("token", token);
  history.replaceState(null, "", `${location.pathname}#${parameters}`);
}
// The user has pasted a URL with a new token.
addEventListener("hashchange", () => {
  if (readToken() !== token) location.reload();
});
