//! `weft trace` from hosts, and to published ports.

use weft_agent_client::views::TraceStatus;
use weft_tests::testbed::{eventually, reporter};

use super::fixture::{Fixture, PORT, PUBLISHED, weft};

#[track_caller]
fn assert_trace(fixture: &Fixture, to: &str, status: TraceStatus, text: &str) {
    let trace = fixture.nodes()[2].trace("h1", to);
    assert!(trace.status == status && trace.report.verdict.contains(text), "{trace:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trace_from_a_host_names_the_missing_exposure_and_then_the_listener() {
    let fixture = Fixture::new().await;
    let first = &fixture.nodes()[0];
    assert_trace(&fixture, "web:80", TraceStatus::Failed, "`blue` is not exposed to `h1`");
    weft(first, "expose blue").done();
    for address in &fixture.web.addresses {
        reporter::reaches(&first.namespace, (*address, PORT).into()).await;
    }
    assert_trace(&fixture, "web:80", TraceStatus::Ok, "`web` on `h2`");
    assert_trace(&fixture, "web:81", TraceStatus::Failed, "nothing listens");
    for address in fixture.create_service("").addresses {
        reporter::reaches(&first.namespace, (address, PORT).into()).await;
    }
    assert_trace(&fixture, "web:80", TraceStatus::Ok, "the virtual address");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trace_to_a_published_port_names_the_backend_or_the_setting_that_closes_it() {
    let mut fixture = Fixture::new().await;
    fixture.publish("").await;
    let backend = format!("`h3` forwarded the connection, and {}:80", fixture.web.addresses[0]);
    assert_trace(&fixture, "h3:8080", TraceStatus::Ok, &backend);
    fixture.create_service("-p 8080:80 --from 192.0.2.0/24");
    let entrance = (fixture.nodes()[2].address(), PUBLISHED).into();
    super::fixture::stops_reaching(&fixture.nodes()[0].namespace, entrance).await;
    let explains = async |fixture: &Fixture, text: &str| {
        let verdict = || fixture.nodes()[2].trace("h1", "h3:8080").report.verdict;
        eventually(text, async || verdict().contains(text).then_some(())).await;
    };
    explains(&fixture, "accepts only clients from 192.0.2.0/24").await;
    fixture.web.server = None;
    explains(&fixture, "publishes port 8080, but has no healthy backend").await;
}
