//! `weft ping`.

use std::time::Duration;

use serde::Serialize;
use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;
use weft_agent_client::views::Destination;
use weft_api::control::{PingRequest, PingResource};

use crate::cli::PingArgs;
use crate::commands::output::{self, printable};

/// The delay between a reply and the next packet.
const PAUSE: Duration = Duration::from_millis(200);

/// Statistics of all packets. Times are in microseconds.
#[derive(Debug, Serialize)]
struct Summary {
    #[serde(flatten)]
    of: PingResource,
    sent: u32,
    answered: usize,
    min_us: Option<u64>,
    avg_us: Option<u64>,
    max_us: Option<u64>,
}

impl Summary {
    fn of(last: PingResource, sent: u32, times: &[u64]) -> Self {
        let sum: u64 = times.iter().sum();
        Self {
            sent,
            answered: times.len(),
            min_us: times.iter().min().copied(),
            avg_us: sum.checked_div(times.len() as u64),
            max_us: times.iter().max().copied(),
            of: last,
        }
    }

    fn render(&self) -> String {
        let counts = format!("{} sent, {} answered", self.sent, self.answered);
        let (Some(min), Some(avg), Some(max)) = (self.min_us, self.avg_us, self.max_us) else {
            return counts;
        };
        format!("{counts}; min {}, avg {}, max {}", ms(min), ms(avg), ms(max))
    }
}

/// Sends pings one at a time. If no ping gets a reply, asks the agent to diagnose the cause.
pub(crate) async fn exec(args: PingArgs) -> Result<(), Failure> {
    let Destination { host, port } =
        Destination::parse(&args.node).map_err(|error| Failure::usage(error.message))?;
    if port.is_some() {
        output::say("the port is ignored; `weft trace FROM NODE:PORT` tests a port");
    }
    let client = args.connection.client();
    let mut request = PingRequest { size: args.size, explain: false };
    let mut times = Vec::new();
    let mut last = None;
    for number in 0..args.count {
        if number > 0 {
            tokio::time::sleep(PAUSE).await;
        }
        let ping = client.ping(&host, &request).await?;
        times.extend(ping.time_us);
        if !args.output.json {
            output::line(&render(&ping))?;
        }
        last = Some(ping);
    }
    if times.is_empty() {
        request.explain = true;
        let asked = client.ping(&host, &request);
        last = Some(with_progress("testing which traffic gets through", asked).await?);
    }
    let Some(last) = last else { return Ok(()) };
    let summary = Summary::of(last, args.count, &times);
    output::text_or_json(&args.output, &format!("{}\n", summary.render()), &summary)?;
    if !times.is_empty() {
        return Ok(());
    }
    let PingResource { name, problem, hint, .. } = summary.of;
    let failed = |why: &str| Failure::failed(format!("`{}`: {why}", printable(&name)));
    Err(match (problem, hint) {
        (Some(problem), Some(hint)) => failed(&problem).with_hint(hint),
        (Some(problem), None) => failed(&problem),
        (None, _) => failed("no reply arrived in time")
            .with_hint("the peer replies now; check the network between the hosts"),
    })
}

fn render(ping: &PingResource) -> String {
    let (name, size) = (printable(&ping.name), ping.size);
    let to = format!("{size} bytes to {name} ({})", ping.address);
    match ping.time_us {
        Some(time) => format!("{to} and back: {}", ms(time)),
        None => format!("{to}: no answer"),
    }
}

fn ms(us: u64) -> String {
    format!("{}.{:02} ms", us / 1000, us % 1000 / 10)
}

#[cfg(test)]
mod tests {
    use weft_api::NodeId;

    use super::*;

    fn ping(time_us: Option<u64>) -> PingResource {
        PingResource {
            node: NodeId::default(),
            name: "b".to_owned(),
            address: "192.0.2.2:4789".parse().unwrap(),
            size: 1450,
            time_us,
            problem: None,
            hint: None,
        }
    }

    #[test]
    fn output_has_a_line_per_packet_and_a_summary() {
        let line = "1450 bytes to b (192.0.2.2:4789)";
        assert_eq!(render(&ping(Some(1234))), format!("{line} and back: 1.23 ms"));
        assert_eq!(render(&ping(None)), format!("{line}: no answer"));
        let summary = Summary::of(ping(None), 3, &[300, 500]);
        let text = "3 sent, 2 answered; min 0.30 ms, avg 0.40 ms, max 0.50 ms";
        assert_eq!(summary.render(), text);
        assert_eq!(Summary::of(ping(None), 3, &[]).render(), "3 sent, 0 answered");
    }
}
