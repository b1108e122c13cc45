// The networks' view.

import { badge, faint, link, redraw, spaced, table } from "./dom.js";
import { auditCommand, unrecorded } from "./flows.js";
import { policyLink } from "./policies.js";
import { filtered, urlOf } from "./route.js";
import { count, few, number, unique } from "./text.js";

/** @import { Network } from "./api.js" */
/** @import { Application } from "./application.js" */

/** @param {Network} network */
const subnets = (network) => network.subnets.map((one) => one.pool).join(", ");

/** @param {Application} application */
export function renderNetworks(application) {
  const { cluster, tasks, policies = [] } = application;
  const withoutPolicy = new Set(unrecorded(application));
  const found = filtered(cluster.networks, (one) => [one.name, one.id, one.type, subnets(one)]);
  const waiting = cluster.exposures.filter((one) => one.waiting);
  redraw("networks", [
    table(found, "No networks found.", {
      Network: ({ name, internal, frozen }) =>
        spaced([
          link(urlOf("map", { q: name }), name),
          internal ? badge("internal") : "",
          frozen ? badge("warn", "frozen") : "",
        ]),
      Driver: (one) => one.type,
      Subnets: subnets,
      Containers: ({ name }) => {
        if (cluster.unknown.some((one) => one.network === name)) return badge("unknown");
        const hosts = tasks.filter((task) => task.network === name).map((task) => task.node);
        return `${number(hosts.length)} on ${count(unique(hosts).length, "host")}`;
      },
      "Exposed on": ({ name }) =>
        few(cluster.exposures.filter((one) => one.network === name).map((one) => one.node)),
      Policies: ({ name }) =>
        withoutPolicy.has(name)
          ? auditCommand(name)
          : spaced(policies.filter((one) => one.network === name).map(policyLink)),
    }),
    ...waiting.map(({ network, node }) =>
      faint("p", `${node} will expose \`${network}\` when that network is created.`),
    ),
  ]);
}
