//! `weft bugreport`.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use weft_agent_client::token::Token;
use weft_api::control::NetworkCreate;
use weft_tests::testbed::Testbed;

fn list(archive: &Path) -> String {
    let listed = Command::new("tar").arg("-tf").arg(archive).output().expect("tar starts");
    String::from_utf8(listed.stdout).expect("file names")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_archive_describes_the_cluster_and_has_no_key_or_token() {
    let mut testbed = Testbed::cluster(2).await;
    let token = testbed.invitation().await.token.reveal().to_owned();
    let key = token.parse::<Token>().unwrap().key;
    let options = [("note", &*token), ("DB_PASSWORD", "hunter2-hunter2")];
    let options = BTreeMap::from(options.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let blue = NetworkCreate { options, ..NetworkCreate::named("blue") };
    testbed.hosts[0].client.create_network(&blue).await.unwrap();
    let _db = testbed.attach(1, "blue", "the-database").await;
    let [config, archive, offline] =
        ["report.toml", "report.tar", "offline.tar"].map(|name| testbed.path(name));
    std::fs::write(&config, format!("name = \"kept\"\n# {token}\ntoken = \"{token}\"\n")).unwrap();
    let report = |host: &weft_tests::testbed::Host, to: &Path| {
        host.weft_there(&[
            "bugreport",
            "--config",
            config.to_str().unwrap(),
            "-o",
            to.to_str().unwrap(),
        ])
    };
    assert_eq!(report(&testbed.hosts[0], &archive).line(), archive.to_str().unwrap());
    assert_eq!(archive.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let bytes = std::fs::read(&archive).unwrap();
    let has = |part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
    for words in ["the-database", "DB_PASSWORD", "name = \"kept\"", "\"nodes\"", "eth0"] {
        assert!(has(words.as_bytes()), "`{words}` is not among {}", list(&archive));
    }
    let hex: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
    let secrets = [&key[..], hex.as_bytes(), &token.as_bytes()[token.len() - 24..], b"hunter2"];
    assert_eq!(secrets.map(has), [false; 4]);
    report(&testbed.hosts[0], &archive).fails(1, "exists");

    testbed.hosts[0].kill();
    report(&testbed.hosts[0], &offline).line();
    let files = list(&offline);
    assert!(
        ["doctor.json", "addresses.txt", "events-local.jsonl", "missing.txt"]
            .iter()
            .all(|name| files.contains(name)),
        "{files}"
    );
}
