//! Tries each row of the comparison in docs/reference/docker-settings.md, on a bridge and in both
//! gateway modes.

mod tier_long {
    use std::time::Instant;

    use weft_tests::testbed::PATIENCE;

    use super::super::lab::{Lab, Mode};
    use super::super::rows::{ROWS, Site};

    const REFERENCE: &str = include_str!("../../../../../docs/reference/docker-settings.md");

    /// Lists each row's behaviour, and whether each mode has it.
    fn documented() -> Vec<(&'static str, Vec<bool>)> {
        let section = REFERENCE.split("\n## ").find(|it| it.starts_with("Gateway modes"));
        let lines = section.expect("the section").lines().filter(|line| line.starts_with('|'));
        let row = |line: &'static str| {
            let mut cells = line.split('|').skip(1).map(str::trim);
            (cells.next().expect("a cell"), cells.take(3).map(|it| it.starts_with("Yes")).collect())
        };
        lines.skip(2).map(row).collect()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_gateway_modes_differ_from_a_bridge_as_documented() {
        let documented = documented();
        assert!(documented.iter().map(|row| row.0).eq(ROWS.iter().map(|row| row.behaviour)));
        let lab = Lab::new(1).await;
        let version = lab.engine().major_version();
        let sites = Mode::ALL.map(|mode| Site::new(&lab, mode));
        let mut wrong = Vec::new();
        for (row, (_, cells)) in ROWS.iter().zip(documented).filter(|it| it.0.engine <= version) {
            for (site, expected) in sites.iter().zip(cells) {
                let deadline = Instant::now() + PATIENCE;
                let mut observed = (row.holds)(site);
                while expected && !observed && Instant::now() < deadline {
                    observed = (row.holds)(site);
                }
                if observed != expected {
                    wrong.push(format!("{}: {observed} in {:?}", row.behaviour, site.mode));
                }
            }
        }
        assert!(wrong.is_empty(), "{wrong:#?}");
    }
}
