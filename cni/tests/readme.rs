//! The API that `README.md` shows is stable, so its examples and the items in its prose must
//! compile. The other suites test their behaviour.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use cni::types::{ArgFields, CniResult, Code, CommonArgs, NetConf, PluginError};
use cni::{Error, invoke, libcni, ocicni, skel, types, validate, version};

#[expect(dead_code, clippy::print_stdout, reason = "the example would change this host")]
async fn libcni_example() -> Result<(), Error> {
    use cni::libcni::{Cni, CniConfig, GcArgs, RuntimeConf, load_conf_list};

    let list = load_conf_list("/etc/cni/net.d".as_ref(), "pods")?;
    let cni = CniConfig::new(vec!["/opt/cni/bin".into()], None);
    let pod = RuntimeConf::new("6f1c2a", "/run/netns/6f1c2a", "eth0");

    let result = cni.add_or_rollback(&list, &pod).await?;
    println!("{:?}", result.to_current()?.ips);
    cni.check_network_list(&list, &pod).await?;
    cni.get_status_network_list(&list).await?;
    cni.del_network_list(&list, &pod).await?;
    cni.gc_network_list(&list, Some(&GcArgs::default())).await?;
    Ok(())
}

#[expect(dead_code, clippy::print_stdout, reason = "the example would change this host")]
#[expect(unused_variables, reason = "the example names a result that it does not use")]
async fn ocicni_example() -> Result<(), Error> {
    use cni::ocicni::{CniPlugin, NetAttachment, PodNetwork, init_cni};

    let plugin = init_cni("/etc/cni/net.d", vec!["/opt/cni/bin".into()]).await?;
    plugin.status().await?;
    plugin.set_up_pod("/run/netns/6f1c2a", "default", "web-0", "6f1c2a").await?;
    let status = plugin
        .get_container_network_status("/run/netns/6f1c2a", "default", "web-0", "6f1c2a")
        .await?;
    println!("{} and {:?}", status.ip, status.additional_ips);
    plugin.tear_down_pod("/run/netns/6f1c2a", "default", "web-0", "6f1c2a").await?;

    let mut pod = PodNetwork::new("/run/netns/8d20bb", "default", "db-0", "8d20bb");
    pod.networks = vec![
        NetAttachment::to("blue"),
        NetAttachment { name: "storage".into(), if_name: "san0".into() },
    ];
    let made = plugin.set_up_pod_networks(&pod).await?;
    plugin.gc(&[pod]).await?;
    plugin.shutdown().await?;
    Ok(())
}

/// Removes comments, and what rustfmt may change: white space and commas.
fn without_layout(code: &str) -> String {
    let lines = code.lines().filter_map(|line| line.split(" // ").next());
    lines.flat_map(str::chars).filter(|it| !it.is_whitespace() && *it != ',').collect()
}

#[test]
fn this_file_compiles_every_example_of_the_readme() {
    let compiled = without_layout(include_str!("readme.rs"));
    let blocks = include_str!("../README.md").split("```rust\n").skip(1);
    let examples = Vec::from_iter(blocks.filter_map(|block| block.split("```").next()));
    assert_eq!(examples.len(), 2);
    for example in examples {
        assert!(compiled.contains(&without_layout(example)), "this file lacks:\n{example}");
    }
}

/// Fails to compile if an item of the runtime side is gone, or has another signature.
const _: fn() = || {
    let _: fn(&Error) -> Option<Code> = Error::code;
    let timeout = Some(Duration::from_secs(1));
    let exec: Arc<dyn invoke::Exec> = Arc::new(invoke::RawExec { timeout, ..Default::default() });
    let _ = libcni::CniConfig::with_cache_dir(Vec::new(), "cache", Some(exec));
    let _ = [libcni::StaleConfig::Given, libcni::StaleConfig::Cached];
    let _ = (libcni::PluginSources::InlinedAndDirectory, libcni::BadCache::Remove);
    let _: ocicni::Options = ocicni::Options::new("net.d", Vec::new());
    let _: ocicni::RuntimeConfig = Default::default();
    let _: fn(&ocicni::Ocicni) -> &'static str = ocicni::CniPlugin::name;
};

/// The same for the blocking calls.
const _: fn(&libcni::NetworkConfigList, &libcni::RuntimeConf) -> Result<(), Error> = |list, pod| {
    use libcni::blocking::{Cni, CniConfig};
    use ocicni::blocking::{CniPlugin, init_cni};

    let exec: Arc<dyn invoke::blocking::Exec> = Arc::new(invoke::blocking::RawExec::default());
    let cni = CniConfig::with_cache_dir(Vec::new(), "cache", Some(exec));
    let _: CniResult = cni.add_or_rollback(list, pod)?;
    cni.check_network_list(list, pod)?;
    cni.get_status_network_list(list)?;
    cni.del_network_list(list, pod)?;
    cni.gc_network_list(list, None)?;

    let plugin = init_cni(Path::new("net.d"), Vec::<PathBuf>::new())?;
    let _: &str = plugin.name();
    plugin.status()?;
    plugin.set_up_pod("netns", "default", "web-0", "id")?;
    plugin.get_container_network_status("netns", "default", "web-0", "id")?;
    plugin.tear_down_pod("netns", "default", "web-0", "id")
};

/// The same for the plugin side.
const _: fn(&dyn invoke::blocking::Exec) = |exec| {
    let _: fn(&dyn skel::Plugin) -> ExitCode = skel::plugin_main;
    let _: fn(&str, &mut dyn ArgFields) -> Result<CommonArgs, Error> = types::load_args;
    let _: fn(&mut NetConf) -> Result<(), Error> = version::parse_prev_result;
    let _: Result<CniResult, Error> = invoke::blocking::delegate_add("host-local", b"{}", exec);
    for check in [validate::container_id, validate::network_name, validate::interface_name] {
        let _: Result<(), PluginError> = check("name");
    }
    let _: Option<(types::v020::Result, types::v040::Result, types::v100::Result)> = None;
};

#[test]
fn the_features_of_the_readme_exist_and_are_the_default() {
    assert!(include_str!("../Cargo.toml").contains(r#"default = ["tokio", "ocicni"]"#));
}
