// IPv4 and IPv6 addresses, in the canonical text form that the agent sends.

/** @param {string} selector */
export const isAddress = (selector) => /^[\da-f.:/]+$/.test(selector);

/** @type {(address: string, port: string) => string} */
export const withPort = (address, port) =>
  address.includes(":") ? `[${address}]:${port}` : `${address}:${port}`;

/** @param {string} address */
function bits(address) {
  if (!address.includes(":")) {
    return address
      .split(".")
      .map((part) => Number(part).toString(2).padStart(8, "0"))
      .join("");
  }
  const group = (/** @type {string} */ hex) => parseInt(hex, 16).toString(2).padStart(16, "0");
  const halves = address.split("::").map((half) => half.split(":").filter(Boolean));
  const [head, tail = ""] = halves.map((groups) => groups.map(group).join(""));
  return head.padEnd(128 - tail.length, "0") + tail;
}

/** @type {(range: string, address: string) => boolean} */
export function contains(range, address) {
  const [first, length = "128"] = range.split("/");
  return (
    first.includes(":") === address.includes(":") &&
    bits(address).startsWith(bits(first).slice(0, Number(length)))
  );
}
