//! An image's labels and a container's host name grant nothing (ADR 72).

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{
    Container, Docker, Host, IMAGE, PATIENCE, eventually, eventually_within,
};

use super::compose::{container, project, up};

const PLUGIN: [&str; 2] = ["--docker-socket", "/run/docker/plugins/weft.sock"];
const PULLED: [&str; 2] = ["weft.publish=6380:80", "role=good"];
const POLICY: &str = "\
network: blue
isolate: {ingress: name:db}
allow: [{from: [label:role=good, service:api], to: name:db}]
";

fn run(docker: &Docker, engine: usize, flags_and_image: &str) -> Container {
    let (engine, command) =
        (&docker.engines[engine], format!("run --detach --network=blue {flags_and_image}"));
    engine.container(&engine.docker(&Vec::from_iter(command.split(' '))).line())
}

fn is_open(host: &Host, port: u16) -> bool {
    reporter::tcp(&host.namespace, SocketAddr::new(host.address(), port), ATTEMPT).is_ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn image_labels_and_host_names_open_no_port_and_match_no_allow_rule() {
    let docker = Docker::cluster(1).await;
    let host = &docker.testbed.hosts[0];
    docker.engines[0].create_network("blue", &["-o", "gateway=weft"]);
    docker.import(0, "pulled", &PULLED);
    docker.import(0, "forged", &["com.docker.swarm.service.name=api"]);
    let [pulled, forged, named, db] = [
        "--name=pulled pulled".to_owned(),
        "forged".to_owned(),
        format!("--hostname=api {IMAGE}"),
        format!("--name=db --label=role=good --label=weft.publish=6381:80 {IMAGE}"),
    ]
    .map(|arguments| run(&docker, 0, &arguments));
    let good = run(&docker, 0, &format!("--label=role=good {IMAGE}")).sandbox();
    let _servers = [&pulled, &db].map(|it| Reporter::start(it.sandbox().namespace(), "it", 80));
    reporter::reaches(&host.namespace, (host.address(), 6381).into()).await;
    assert!(!is_open(host, 6380), "the image has published a port");
    host.finds("label", "`pulled` has an unusable label `weft.publish=6380:80`").await;

    let (db, others) = (db.addresses("blue"), [pulled, forged, named].map(|it| it.sandbox()));
    host.enforce(POLICY);
    good.reaches(&db).await;
    futures_util::future::join_all(others.iter().map(|it| it.reaches_none_of(&db))).await;
    let checked = host.weft(&["policy", "check", "name:pulled", "name:db", "80"]);
    assert!(checked.stdout.contains("do not count in allow rules"), "{checked:?}");

    host.enforce("network: blue\ndeny: [{from: [label:role=good, service:api], to: name:db}]");
    others[1].reaches(&db).await;
    tokio::join!(others[0].reaches_none_of(&db), others[2].reaches_none_of(&db));
}

/// Takes the place of the engine's socket. While `hides_images` is set, requests for images fail.
pub(super) fn start_proxy(socket: &Path, hides_images: Arc<AtomicBool>) {
    let engine = socket.with_file_name("engine.sock");
    std::fs::rename(socket, &engine).expect("the engine's socket");
    let listener = UnixListener::bind(socket).expect("a socket");
    let relay = async move |client: UnixStream| {
        let (mut requests, mut to_client) = client.into_split();
        let (mut responses, mut to_engine) = UnixStream::connect(&engine).await.ok()?.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut responses, &mut to_client).await });
        let mut buffer = vec![0; 1 << 16];
        loop {
            let length = requests.read(&mut buffer).await.ok().filter(|length| *length > 0)?;
            let mut text = String::from_utf8_lossy(&buffer[..length]).into_owned();
            if hides_images.load(Ordering::SeqCst) {
                text = text.replace("/images/", "/hidden/");
            }
            if to_engine.write_all(text.as_bytes()).await.is_err() {
                return Some(());
            }
        }
    };
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let relay = relay.clone();
            tokio::spawn(async move { relay(client).await });
        }
    });
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_old_installation_trusts_images_until_the_switch_and_then_protects_its_peers() {
        let mut docker = Docker::cluster(2).await;
        for index in 0..2 {
            let host = &mut docker.testbed.hosts[index];
            host.stop();
            // An installation from before Weft distrusted images lacks this file.
            std::fs::remove_file(host.data_dir().join("distrusts-images")).expect("the marker");
            docker.start_agent(index).await;
        }
        docker.testbed.settled().await;
        docker.engines.iter().for_each(|engine| engine.create_network("blue", &[]));
        docker.import(0, "pulled", &PULLED);
        docker.import(0, "good", &["role=good"]);
        docker.import(0, "harmless", &["maintainer=someone"]);
        let db = run(&docker, 1, &format!("--name=db {IMAGE}")).addresses("blue");
        let [pulled, good, named, harmless] = [
            "--name=pulled pulled",
            "--name=good good",
            "--name=named --hostname=api harmless",
            "--name=harmless --hostname=other --label=role=good harmless",
        ]
        .map(|arguments| run(&docker, 0, arguments).sandbox());
        let _server = Reporter::start(pulled.namespace(), "pulled", 80);
        docker.testbed.hosts[0].enforce(POLICY);
        let restart = async |docker: &mut Docker, settings: &str| {
            let host = &mut docker.testbed.hosts[0];
            host.stop();
            std::fs::write(host.data_dir().with_file_name("weft.toml"), settings).expect("a file");
            docker.start_agent(0).await;
            docker.testbed.settled().await;
        };

        restart(&mut docker, "").await;
        let host = &docker.testbed.hosts[0];
        for cause in ["`pulled` (`weft.publish`)", "`good` (`label:role=good`)", "(`service:api`)"]
        {
            host.finds("image labels", cause).await;
        }
        assert!(!format!("{:?}", host.doctor()).contains("`harmless` (`"));
        reporter::reaches(&host.namespace, (host.address(), 6380).into()).await;
        tokio::join!(good.reaches(&db), named.reaches(&db));

        restart(&mut docker, "trust_image_labels = false").await;
        for host in &docker.testbed.hosts {
            eventually("the port closes", async || (!is_open(host, 6380)).then_some(())).await;
        }
        harmless.reaches(&db).await;
        tokio::join!(good.reaches_none_of(&db), named.reaches_none_of(&db));
        docker.testbed.hosts[0].finds_well("image labels").await;

        restart(&mut docker, "trust_image_labels = true").await;
        let host = &docker.testbed.hosts[0];
        reporter::reaches(&host.namespace, (host.address(), 6380).into()).await;
        tokio::join!(good.reaches(&db), named.reaches(&db));
        host.finds_well("image labels").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn compose_labels_count_if_compose_created_the_container_and_the_image_is_readable() {
        let mut docker = Docker::cluster(1).await;
        docker.engines[0].create_network("blue", &[]);
        let labels = ["com.docker.compose.project=shop", "com.docker.compose.service=web"];
        docker.import(0, "built", &labels);
        let file = "version: '3.7'\nservices: {web: {image: built, networks: [blue]}}\n\
                    networks: {blue: {external: true}}";
        let directory = project(&docker, 0, "shop", file);
        up(&docker, 0, &directory);
        let web = container(&docker, 0, &directory, "web").sandbox();
        let by_hand = run(&docker, 0, "built").sandbox();
        let db = run(&docker, 0, &format!("--name=db {IMAGE}")).addresses("blue");
        let host = &mut docker.testbed.hosts[0];
        host.enforce(&POLICY.replace("role=good", labels[0]));
        web.reaches(&db).await;
        by_hand.reaches_none_of(&db).await;

        let hides_images = Arc::new(AtomicBool::new(true));
        host.stop();
        // Without this file, the agent has never verified the labels.
        std::fs::remove_file(host.data_dir().join("image-labels.json")).expect("the stored labels");
        start_proxy(&host.data_dir().with_file_name("docker/docker.sock"), hides_images.clone());
        host.start(&PLUGIN);
        host.answers().await;
        host.finds("image labels", "the image cannot be read").await;
        assert!(format!("{:?}", host.doctor()).contains("re-create these containers"));
        web.reaches_none_of(&db).await;
        hides_images.store(false, Ordering::SeqCst);
        let is_silent = async || {
            tokio::time::sleep(ATTEMPT).await;
            host.doctor().checks.iter().all(|it| it.check != "image labels").then_some(())
        };
        eventually_within(PATIENCE * 2, "the image is read again", is_silent).await;
        web.reaches(&db).await;
    }
}
