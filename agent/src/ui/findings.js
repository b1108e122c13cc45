// Reads the codes and subjects of the doctor's findings.

/** @import { Finding, Outage, Problem } from "./api.js" */

const PEER_FAULTS = [
  "peer_suspect",
  "peer_unreachable",
  "peer_replaced",
  "peer_in_other_cluster",
  "peer_release_unsupported",
  "peer_gossip_blocked",
  "peer_name_duplicate",
];

const TUNNEL_FAULTS = [
  "tunnel_congested",
  "tunnel_lossy",
  "tunnel_probe_late",
  "tunnel_mtu_too_small",
  "tunnel_handshake_failed",
  "tunnel_rejected",
  "tunnel_no_reply",
  "tunnel_source_rejected",
  "tunnel_port_closed",
  "tunnel_port_mismatch",
  "tunnel_no_route",
  "tunnel_blocked_locally",
  "tunnel_flapping",
  "path_missing",
  "path_mtu_too_small",
];

/**
 * Returns the services that the findings report as down.
 * @type {(findings: Finding[]) => Outage[]}
 */
export const reportedOutages = (findings) =>
  findings.flatMap(({ code, subject: { name = "", network = "" } = {} }) => {
    return code === "service_down" ? [{ name, network, cause: "backends", exited: [] }] : [];
  });

/**
 * Returns the peer at the other end of the tunnel, if the finding is a tunnel's fault.
 * @param {Finding} finding
 */
export function tunnelPeer(finding) {
  const { code = "", subject } = finding;
  return TUNNEL_FAULTS.includes(code) ? subject?.name : undefined;
}

/**
 * Returns the peers whose missing data a problem explains.
 * @param {Problem} problem
 */
export const faultyPeers = ({ code = "", peers }) => (PEER_FAULTS.includes(code) ? peers : []);
