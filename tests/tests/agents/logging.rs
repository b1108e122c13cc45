//! Log filters keep working with the module paths of earlier releases, such as
//! `weft_agent::control`.

use weft_tests::testbed::Testbed;

#[tokio::test(flavor = "multi_thread")]
async fn a_filter_selects_modules_below_weft_agent() {
    for (filter, has_other_modules) in [("weft_agent", true), ("weft_agent::control", false)] {
        let mut testbed = Testbed::configured(1, &format!("log = \"error,{filter}=info\"\n")).await;
        testbed.hosts[0].stop();
        let log = testbed.hosts[0].log();
        assert!(log.contains("control socket open"), "{filter}: {log}");
        assert_eq!(log.contains("agent ready"), has_other_modules, "{filter}: {log}");
    }
}
