//! Measures the memory of the eBPF maps, with the default limits of several host sizes.

use weft_datapath::filters::Capacities;
use weft_tests::testbed::Testbed;

use crate::table::Row;

/// Runs the benchmark on its own thread, because the benchmark blocks on `weft` commands.
pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    let all = async || anyhow::Ok(vec![on_host(2).await?, on_host(4).await?, on_host(8).await?]);
    tokio::task::spawn_blocking(move || tokio::runtime::Runtime::new()?.block_on(all())).await?
}

async fn on_host(gigabytes: u64) -> anyhow::Result<Row> {
    let Capacities { connections, flows, backends } = Capacities::for_memory(gigabytes << 30);
    let config =
        format!("max_connections={connections}\nmax_flows={flows}\nmax_backends={backends}");
    let testbed = Testbed::configured(1, &config).await;
    let host = &testbed.hosts[0];
    host.weft(&["network", "create", "blue"]).done();
    let _web = testbed.container(0, "web", "blue");
    let before = host.client.ebpf_maps().await?.bytes;
    host.weft(&["service", "create", "web", "--network", "blue", "-p", "8080:80"]).done();
    host.enforce("network: blue\nisolate: {ingress: all}");
    let is_running = async || {
        let report = host.weft(&["doctor", "--json"]).stdout;
        (report.contains(", return_path") && report.contains(", balancer")).then_some(())
    };
    weft_tests::testbed::eventually("all programs run", is_running).await;
    let bytes = host.client.ebpf_maps().await?.bytes;
    let metric = format!("eBPF maps with all features, defaults for {gigabytes} GB");
    let row = if gigabytes == 2 {
        Row::judged(&metric, "<= 30 MB", megabytes(bytes), bytes <= 30_000_000)
    } else {
        Row::informational(&metric, megabytes(bytes))
    };
    Ok(row.against(format!("only containers: {}", megabytes(before))))
}

fn megabytes(bytes: u64) -> String {
    format!("{}.{} MB", bytes / 1_000_000, bytes / 100_000 % 10)
}
