use weft_api::Vni;
use weft_collections::{SortedMap, SortedSet};

use super::*;

struct FixedHost;

impl Host for FixedHost {
    fn name(&self) -> Result<String, ConfigError> {
        Ok("host-1".to_owned())
    }

    fn default_address(&self) -> Result<IpAddr, ConfigError> {
        Ok("192.0.2.1".parse().unwrap())
    }

    fn interface_address(&self, interface: &str) -> Result<IpAddr, ConfigError> {
        let addresses = [("wg0".to_owned(), IpAddr::from([10, 8, 0, 1]))];
        Ok(choose_on_interface(interface, &addresses, None)?)
    }

    fn current_dir(&self) -> PathBuf {
        PathBuf::from("/srv")
    }
}

fn parse(text: &str) -> Result<Layer, ConfigError> {
    Layer::from_toml(Path::new("weft.toml"), text)
}

fn resolve(text: &str) -> Result<Config, ConfigError> {
    Config::resolve(parse(text)?, &FixedHost)
}

fn env(pairs: &[(&str, &str)]) -> Result<Layer, ConfigError> {
    let pairs: SortedMap<String, OsString> =
        pairs.iter().map(|(key, value)| ((*key).to_owned(), value.into())).collect();
    Layer::from_env(|key| pairs.get(key).cloned())
}

const EXAMPLE: &str = include_str!("../../../../dist/weft.toml");

/// Returns the example file with every key uncommented.
fn example_uncommented() -> String {
    EXAMPLE
        .lines()
        .map(|line| {
            let setting = line.strip_prefix('#').filter(|rest| rest.contains(" = "));
            let is_key = |text: &&str| {
                text.split(" = ").next().is_some_and(|key| {
                    key.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_')
                })
            };
            setting.filter(is_key).unwrap_or(line)
        })
        .collect::<Vec<_>>()
        .join("\n")
}

#[test]
fn the_example_documents_every_key_and_no_other() {
    let table: toml::Table = example_uncommented().parse().unwrap();
    let documented: SortedSet<&str> = table.keys().map(String::as_str).collect();
    let known: SortedSet<&str> = Layer::KEYS.iter().copied().collect();
    assert_eq!(documented, known);
    assert!(parse(EXAMPLE).is_ok_and(|layer| layer == Layer::default()));
    parse(&example_uncommented()).unwrap();
}

#[test]
fn the_example_shows_the_defaults() {
    let defaults = resolve("").unwrap();
    let mut layer = parse(&example_uncommented()).unwrap();
    // These keys have no fixed default; `name` and `advertise` come from the host.
    layer.metrics = None;
    layer.docker_socket = None;
    layer.docker_engine = None;
    layer.docker_scope = None;
    layer.docker_name = None;
    layer.docker_unused_seconds = None;
    layer.names_listen = None;
    layer.name_servers = None;
    layer.join = None;
    layer.token_file = None;
    layer.default6 = None;
    layer.name = None;
    layer.advertise = None;
    layer.max_connections = None;
    layer.max_flows = None;
    layer.max_backends = None;
    layer.trust_image_labels = None;
    layer.forget_after_seconds = None;
    layer.endpoints = None;
    layer.wireguard_port = None;
    layer.encrypted = None;
    assert_eq!(Config::resolve(layer, &FixedHost).unwrap(), defaults);
}

#[test]
fn plugin_name_defaults_to_the_socket_name() {
    let name = |text: &str| resolve(text).unwrap().docker.unwrap().name;
    assert_eq!(name("docker_socket = \"/run/docker/plugins/weft.sock\""), "weft");
    assert_eq!(name("docker_socket = \"/run/docker/plugins/blue.sock\""), "blue");
    let explicit = "docker_socket = \"/run/weft.sock\"\ndocker_name = \"weft:latest\"";
    assert_eq!(name(explicit), "weft:latest");
}

#[test]
fn the_defaults_are_those_of_the_design() {
    let config = resolve("").unwrap();
    assert_eq!(config.data_dir, Path::new("/var/lib/weft"));
    assert_eq!(config.socket, Path::new("/run/weft/weft.sock"));
    assert_eq!(config.advertise_addr(), "192.0.2.1:7950".parse().unwrap());
    assert_eq!((config.vxlan_port, config.wireguard_port, config.encrypted), (4789, None, None));
    assert_eq!(config.start_up, StartUp::Wait);
    assert_eq!(config.rest, Duration::from_secs(60));
    assert_eq!(config.pools.default4.to_string(), "10.64.0.0/12");
    assert_eq!((config.pools.vni_first.get(), config.pools.vni_last.get()), (1 << 23, Vni::MAX));
}

#[test]
fn flags_override_environment_and_environment_overrides_file() {
    let file = parse("name = \"file\"\nport = 1\nvxlan_port = 2\n").unwrap();
    let env = env(&[("WEFT_NAME", "env"), ("WEFT_PORT", "3"), ("WEFT_LOG", "")]).unwrap();
    let flags = Layer { name: Some("flag".to_owned()), ..Layer::default() };
    let config = Config::resolve(flags.over(env).over(file), &FixedHost).unwrap();
    assert_eq!((config.name.as_str(), config.port, config.vxlan_port), ("flag", 3, 2));
    assert_eq!(config.log, "info");
}

#[test]
fn explain_lists_every_key_in_order_with_its_source() {
    let from_file = parse("port = 1\nvxlan_port = 2\njoin = \"a\"\ntoken_file = \"t\"").unwrap();
    let sources = Sources {
        flags: Layer { name: Some("flag".to_owned()), ..Layer::default() },
        from_env: env(&[("WEFT_NAME", "env"), ("WEFT_PORT", "3")]).unwrap(),
        from_file: file::Parsed { layer: from_file, name_line: None },
        ..Sources::default()
    };
    let (config, settings) = explain(&sources, &FixedHost).unwrap();
    assert_eq!(config, sources.config(&FixedHost).unwrap());
    let keys: Vec<&str> = settings.iter().map(|setting| setting.key).collect();
    assert_eq!(keys, Layer::KEYS);
    assert!(settings.iter().all(|setting| !setting.meaning.is_empty()));
    let lookup = |key: &str| {
        let setting = settings.iter().find(|setting| setting.key == key).unwrap();
        (setting.value.to_string(), setting.source)
    };
    assert_eq!(lookup("name"), ("\"flag\"".to_owned(), Source::Flag));
    assert_eq!(lookup("port"), ("3".to_owned(), Source::Environment));
    assert_eq!(lookup("join"), ("[\"a:7950\"]".to_owned(), Source::File));
    assert_eq!(lookup("data_dir"), ("\"/var/lib/weft\"".to_owned(), Source::Default));
    assert_eq!(lookup("default6"), ("null".to_owned(), Source::Default));
}

#[test]
fn an_interface_name_stands_for_its_address_and_has_the_same_precedence() {
    let load = |text: &str, variable: &str| {
        let from_file = file::read(Path::new("weft.toml"), text)?;
        let from_env = Layer::from_env(|name| (name == "WEFT_ADVERTISE").then(|| variable.into()))?;
        let config = Sources { from_env, from_file, ..Sources::default() }.config(&FixedHost)?;
        Ok::<_, ConfigError>(format!("{} {}", config.advertise, config.local_address))
    };
    for (text, variable, addresses) in [
        ("advertise = 'wg0'", "", "10.8.0.1 10.8.0.1"),
        ("advertise = '192.0.2.9'", "wg0", "10.8.0.1 10.8.0.1"),
        ("advertise = 'wg9'", "192.0.2.9", "192.0.2.9 192.0.2.9"),
        ("local_address = 'wg0'", "192.0.2.9", "192.0.2.9 10.8.0.1"),
    ] {
        assert_eq!(load(text, variable).unwrap(), addresses, "{text}");
    }
    for (text, words) in [("advertise = 'wg9'", "`wg9`"), ("advertise = '10.8.0'", "line 1")] {
        assert!(load(text, "").unwrap_err().to_string().contains(words), "{text}");
    }
}

#[test]
fn an_invalid_name_is_reported_with_its_line_unless_it_is_overridden() {
    let from_file = file::read(Path::new("weft.toml"), "port = 1\nname = 'a b'").unwrap();
    let mut sources = Sources { from_file, ..Sources::default() };
    let error = sources.config(&FixedHost).unwrap_err().to_string();
    assert!(error.contains("line 2 of the configuration file `weft.toml`"), "{error}");
    sources.flags.name = Some("valid".to_owned());
    assert_eq!(sources.config(&FixedHost).unwrap().name, "valid");
}

#[test]
fn every_key_can_be_given_by_the_environment() {
    let layer = env(&[
        ("WEFT_DATA_DIR", "/d"),
        ("WEFT_RUN_DIR", "/r"),
        ("WEFT_SOCKET", "/s"),
        ("WEFT_NAME", "n"),
        ("WEFT_ADVERTISE", "2001:db8::1"),
        ("WEFT_LOCAL_ADDRESS", "2001:db8::2"),
        ("WEFT_PORT", "1"),
        ("WEFT_VXLAN_PORT", "2"),
        ("WEFT_WIREGUARD_PORT", "3"),
        ("WEFT_ENCRYPTED", "yes"),
        ("WEFT_SHORTCUT", "off"),
        ("WEFT_METRICS", "[::1]:9464"),
        ("WEFT_LOG_FORMAT", "json"),
        ("WEFT_LOG", "debug"),
        ("WEFT_INIT", "0"),
        ("WEFT_JOIN", "a:1, b"),
        ("WEFT_TOKEN_FILE", "/t"),
        ("WEFT_DOCKER_SOCKET", "/p"),
        ("WEFT_DOCKER_ENGINE", "/e"),
        ("WEFT_DOCKER_SCOPE", "global"),
        ("WEFT_DOCKER_NAME", "weft:latest"),
        ("WEFT_DOCKER_UNUSED_SECONDS", "8"),
        ("WEFT_PLUGIN_DIRS", "/a,/b"),
        ("WEFT_NAMES_LISTEN", "127.0.0.1:5354"),
        ("WEFT_NAME_SERVERS", "192.0.2.53, fd00::53"),
        ("WEFT_DEFAULT4", "10.0.0.0/8"),
        ("WEFT_DEFAULT4_PREFIX", "24"),
        ("WEFT_DEFAULT6", "fd00::/48"),
        ("WEFT_DEFAULT6_PREFIX", "80"),
        ("WEFT_VNI_FIRST", "5"),
        ("WEFT_VNI_LAST", "6"),
        ("WEFT_REST_SECONDS", "7"),
        ("WEFT_MAX_CONNECTIONS", "20000"),
        ("WEFT_MAX_FLOWS", "4096"),
        ("WEFT_MAX_BACKENDS", "8192"),
        ("WEFT_TRUST_IMAGE_LABELS", "true"),
        ("WEFT_FORGET_AFTER_SECONDS", "15m"),
        ("WEFT_VXLAN_MEMBERS_ONLY", "false"),
        ("WEFT_ACCEPT_PLAINTEXT", "true"),
        ("WEFT_HEALTH_CONNECT_INTERVAL_MS", "5s"),
        ("WEFT_OBSERVE_CONNECTIONS", "false"),
        ("WEFT_ACCEPT_FIREWALL_BLOCKS", "true"),
        ("WEFT_MESH", "true"),
        ("WEFT_ENDPOINTS", "home.example:4000"),
        ("WEFT_RELAY", "false"),
    ])
    .unwrap();
    let table = toml::Table::try_from(&layer).unwrap();
    assert_eq!(table.len(), Layer::KEYS.len());
    let config = Config::resolve(layer, &FixedHost).unwrap();
    let seeds = vec!["a:1".parse().unwrap(), "b".parse().unwrap()];
    assert_eq!(config.start_up, StartUp::Join { seeds, token_file: "/t".into() });
}

#[test]
fn fast_path_is_another_name_for_shortcut() {
    let off = parse("shortcut = false").unwrap();
    assert_eq!(parse("fast_path = false").unwrap(), off);
    assert_eq!(env(&[("WEFT_FAST_PATH", "off"), ("WEFT_SHORTCUT", "")]).unwrap(), off);
    let both = parse("fast_path = false\nshortcut = true").unwrap_err().to_string();
    assert!(both.contains("`shortcut` is set twice, also as `fast_path`"), "{both}");
    assert!(env(&[("WEFT_FAST_PATH", "off"), ("WEFT_SHORTCUT", "on")]).is_err());
    assert_eq!(Layer::mistyped(["WEFT_FAST_PATH".to_owned()].into_iter()), []);
}

#[test]
fn relative_paths_use_the_working_directory() {
    let config = resolve("run_dir = \"r\"\ndata_dir = \"d\"").unwrap();
    assert_eq!(config.socket, Path::new("/srv/r/weft.sock"));
    assert_eq!(config.data_dir, Path::new("/srv/d"));
}

#[test]
fn each_error_has_a_one_line_message_and_a_hint() {
    let long = format!("socket = \"/{}\"", "s".repeat(120));
    let rows = [
        (
            "name = \"a\"\n\ncolour = 1\n",
            "line 3 of the configuration file `weft.toml`: there is no key `colour`",
        ),
        ("port = \"x\"", "line 1"),
        ("port = 70000", "line 1"),
        ("name = ", "line 1"),
        ("log_format = \"xml\"", "`log_format` is `xml`, and should be text or json"),
        ("log = \"verbose\"", "did you mean `debug`?"),
        ("advertise = \"192.0.2.1:7950\"", "the address alone is `192.0.2.1`"),
        ("advertise = 192.0.2.1", "a string needs quotes: advertise = \"192.0.2.1\""),
        ("name = \u{201c}a\u{201d}", "`\u{201c}` (U+201C) should be \""),
        ("\u{a0}port = 1", "(U+00A0) should be an ordinary space"),
        ("prot = 7951", "there is no key `prot`; did you mean `port`?"),
        ("log_level = \"info\"", "did you mean `log`?"),
        ("port = 1\nPort = 2", "line 2 of the configuration file `weft.toml`: `port` is set twice"),
        ("\n[agent]\nport = 1", "remove the line `[agent]`"),
        ("join = [1]", "`join` is `a list with non-string items`, and should be addresses"),
        ("default6 = \"::ffff:10.0.0.0/104\"", "the IPv4 network `10.0.0.0/8`"),
        ("advertise = \"0.0.0.0\"", "`advertise` is 0.0.0.0"),
        ("advertise = \"224.0.0.1\"", "`advertise` is 224.0.0.1"),
        ("advertise = \"fe80::1\"", "`advertise` is fe80::1"),
        ("port = 0", "`port` is 0"),
        ("port = 4789", "cannot both use UDP port 4789"),
        ("name = \"a b\"", "the node name `a b`"),
        ("name = \"\"", "the node name ``"),
        ("rest_seconds = \"1500ms\"", "a number of seconds, or a duration such as 5m"),
        ("forget_after_seconds = \"9s\"", "from 10"),
        ("health_connect_interval_ms = \"2h\"", "from 500 to 3600000"),
        ("metrics = \"example.org:9464\"", "an address with a port"),
        ("names_listen = \"localhost\"", "an address with a port"),
        ("init = true\njoin = [\"a\"]", "both set"),
        ("join = [\"a\"]", "`token_file` is not"),
        ("join = [\"a:b\"]\ntoken_file = \"t\"", "`a:b` is not an address"),
        ("default4 = \"10.1.0.0/9\"", "host bits"),
        ("default4 = \"fd00::/48\"", "line 1"),
        ("default4_prefix = 8", "larger than their pool"),
        ("default4_prefix = 31", "no room"),
        ("default4 = \"224.0.0.0/8\"", "no host can have"),
        ("default6_prefix = 32", "random pool"),
        ("default6 = \"fd00::/64\"\ndefault6_prefix = 60", "larger than their pool"),
        ("metrics = \"127.0.0.1\"", "an address with a port, such as 127.0.0.1:9464"),
        ("metrics = \"127.0.0.1:0\"", "an address with a port"),
        ("metrics = 9464", "or the path of a socket"),
        ("vni_first = 0", "`vni_first` is 0"),
        ("vni_last = 16777216", "`vni_last` is 16777216"),
        ("vni_first = 9\nvni_last = 8", "less than `vni_first`"),
        (long.as_str(), "longer than 107 bytes"),
    ];
    for (text, words) in rows {
        let error = resolve(text).unwrap_err();
        assert!(error.to_string().contains(words), "{text}: {error}");
        assert!(!error.to_string().contains('\n'), "{error}");
        assert!(!error.hint().is_empty());
    }
}

#[test]
fn metrics_are_disabled_or_use_an_address_or_socket() {
    let metrics = |text: &str| resolve(text).unwrap().metrics;
    assert_eq!(metrics(""), None);
    let address = MetricsAt::Address("127.0.0.1:9464".parse().unwrap());
    assert_eq!(metrics("metrics = \"127.0.0.1:9464\""), Some(address));
    let socket = MetricsAt::Socket("/srv/run/metrics.sock".into());
    assert_eq!(metrics("metrics = \"run/metrics.sock\""), Some(socket));
}

#[test]
fn common_spellings_of_keys_and_values_are_accepted() {
    let meant = resolve(
        "port = 7951\nvxlan_port = 4790\ninit = false\njoin = [\"10.99.0.9\", \"b\"]\n\
         token_file = \"/t\"\nadvertise = \"10.99.0.1\"\nlog = \"warn\"\nlog_format = \"json\"\n\
         plugin_dirs = [\"/a\"]\nname = \"7\"",
    );
    let typed = resolve(
        "Port = \"7951\"\nvxlan-port = \" 4790 \"\ninit = \"no\"\njoin = \"10.99.0.9, b\"\n\
         token-file = \"/t\"\nadvertise = \"10.99.0.1/24\"\nlog = \"Warning\"\n\
         log_format = \"JSON\"\nplugin_dirs = \"/a\"\nname = 7",
    );
    assert_eq!(typed.unwrap(), meant.unwrap());
}

#[test]
fn durations_and_listen_addresses_are_accepted_as_people_type_them() {
    let read = |text: String| file::read(Path::new("weft.toml"), &text).unwrap();
    for (key, typed, meant) in [
        ("rest_seconds", "2m", "120"),
        ("docker_unused_seconds", "1h", "3600"),
        ("forget_after_seconds", "15m", "900"),
        ("health_connect_interval_ms", "5s", "5000"),
        ("metrics", ":9464", "0.0.0.0:9464"),
        ("metrics", "localhost:9464", "127.0.0.1:9464"),
        ("names_listen", ":5354", "0.0.0.0:5354"),
        ("names_listen", "localhost:5354", "127.0.0.1:5354"),
    ] {
        assert_eq!(read(format!("{key} = '{typed}'")), read(format!("{key} = '{meant}'")));
    }
}

#[test]
fn quotes_around_a_variable_are_stripped() {
    let quoted = env(&[("WEFT_PORT", "\"7951\""), ("WEFT_DATA_DIR", "'/d'"), ("WEFT_LOG", "\"\"")]);
    let meant = Layer { port: Some(7951), data_dir: Some("/d".into()), ..Layer::default() };
    assert_eq!(quoted.unwrap(), meant);
}

#[test]
fn a_file_is_read_in_each_encoding_that_an_editor_saves() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("weft.toml");
    let load = |bytes: Vec<u8>| {
        std::fs::write(&path, bytes).unwrap();
        Config::load(Some(&path), Layer::default(), |_| None, &FixedHost)
    };
    let marked = "\u{feff}# für alle\r\nport = 7951\r\n";
    let utf16 = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [marked.as_bytes().to_vec(), utf16] {
        assert_eq!(load(bytes).unwrap().port, 7951);
    }
    let error = load(b"port = 7951\n# f\xfcr alle\n".to_vec()).unwrap_err().to_string();
    assert!(error.contains("line 2 is not UTF-8 text"), "{error}");
}

#[test]
fn error_names_the_invalid_variable() {
    for (variable, value) in [
        ("WEFT_PORT", "x"),
        ("WEFT_INIT", "maybe"),
        ("WEFT_LOG_FORMAT", "xml"),
        ("WEFT_DEFAULT4", "a"),
    ] {
        let error = env(&[(variable, value)]).unwrap_err().to_string();
        assert!(error.contains(variable) && error.contains(value), "{error}");
    }
}

#[test]
fn mistyped_variables_are_found_and_unrelated_ones_ignored() {
    let names =
        ["WEFT_VXLANPORT", "WEFT_LOG_LEVEL", "WEFT_PORT", "WEFT_CONFIG", "WEFT_PORT_7950_TCP"];
    let found = Layer::mistyped(names.into_iter().chain(["PATH", "WEFT_X"]).map(str::to_owned));
    let pair = |typed: &str, meant: &str| (typed.to_owned(), meant.to_owned());
    assert_eq!(
        found,
        [pair("WEFT_VXLANPORT", "WEFT_VXLAN_PORT"), pair("WEFT_LOG_LEVEL", "WEFT_LOG")]
    );
}

#[test]
fn missing_explicit_file_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("absent.toml");
    let loaded = Config::load(Some(&path), Layer::default(), |_| None, &FixedHost);
    assert!(matches!(loaded, Err(ConfigError::Read { .. })));
}
