use super::*;

fn parsed(line: &[&str]) -> Result<Invocation, clap::Error> {
    Invocation::parse(&line.iter().map(OsString::from).collect::<Vec<_>>())
}

fn command() -> clap::Command {
    definition()
}

fn walk(command: &clap::Command, path: &str, visit: &mut dyn FnMut(&clap::Command, &str)) {
    visit(command, path);
    for child in command.get_subcommands().filter(|child| child.get_name() != "help") {
        walk(child, &format!("{path} {}", child.get_name()), visit);
    }
}

#[test]
fn the_definitions_do_not_contradict_each_other() {
    command().debug_assert();
}

#[test]
fn every_help_mentions_an_example_of_its_own_command() {
    walk(&command(), "weft", &mut |command, path| {
        let help = command.clone().render_long_help().to_string();
        assert!(help.contains("Examples:"), "{path}");
        let own =
            help.contains(path) || (path.starts_with("weft table") && help.contains("weft table"));
        assert!(own, "{path}\n{help}");
        assert!(command.get_about().is_some(), "{path}");
        let is_arguments_own = !command.get_about().unwrap().to_string().starts_with("How to");
        assert!(is_arguments_own, "{path}");
    });
}

#[test]
fn long_help_includes_the_description() {
    let command = command();
    let create = command.find_subcommand("network").unwrap().find_subcommand("create").unwrap();
    assert!(create.clone().render_long_help().to_string().contains("Every live member"));
    let agent = command.find_subcommand("agent").unwrap();
    assert!(agent.clone().render_long_help().to_string().contains("SIGTERM"));
}

#[test]
fn every_flag_is_explained_in_a_line() {
    walk(&command(), "weft", &mut |command, path| {
        for arg in command.get_arguments() {
            assert!(arg.get_help().is_some(), "{path} {}", arg.get_id());
        }
    });
}

#[test]
fn no_command_takes_a_token_in_its_arguments() {
    walk(&command(), "weft", &mut |command, path| {
        for arg in command.get_arguments() {
            assert_ne!(arg.get_id(), "token", "{path}");
        }
    });
}

#[test]
fn every_reader_has_json_and_every_client_a_socket() {
    let local =
        ["weft", "weft agent", "weft completions", "weft man", "weft lab up", "weft lab down"];
    let writers = [
        "leave",
        "rm",
        "detach",
        "unexpose",
        "create",
        "update",
        "delete",
        "pod del",
        "weft ui",
        "bugreport",
    ];
    let without_agent = ["weft lab", "weft pod"];
    walk(&command(), "weft", &mut |command, path| {
        if local.contains(&path) || path == "weft version" || command.has_subcommands() {
            return;
        }
        let has = |name: &str| command.get_arguments().any(|arg| arg.get_id() == name);
        let is_writer = writers.iter().any(|name| path.ends_with(name));
        assert!(has("json") || is_writer, "{path}");
        let needs_none = without_agent.iter().any(|group| path.starts_with(group));
        assert_eq!(has("socket"), !needs_none, "{path}");
    });
}

#[test]
fn valid_command_lines_parse_and_invalid_ones_are_usage_errors() {
    let rows: [(&str, bool); 75] = [
        ("weft agent", true),
        ("weft agent --port 7951 --log-format json --advertise ::1", true),
        ("weft agent --init --join a", false),
        ("weft agent --port 65536", false),
        ("weft agent --log-format xml", false),
        ("weft agent --colour red", false),
        ("weft agent --advertise 192.0.2.1:7950", false),
        ("weft init", true),
        ("weft init --default4 10.0.0.0/8 --vni-first 4", true),
        ("weft init --default4 10.0.0.1/8", false),
        ("weft token -o -", true),
        ("weft token -o f --json", false),
        ("weft join 192.0.2.1", true),
        ("weft join --token-file - 192.0.2.1:1 [2001:db8::1]:2 node-c", true),
        ("weft join", true),
        ("weft join 192.0.2.1:0", false),
        ("weft join --token weft1-abc 192.0.2.1", false),
        ("weft leave --force", true),
        ("weft forget node-c 3f9a --force --json", true),
        ("weft forget", false),
        ("weft key ls --json", true),
        ("weft key rotate --force --json", true),
        ("weft key rm 0123abcd --force", true),
        ("weft key rm", false),
        ("weft members --json --socket /s", true),
        ("weft members --all", true),
        ("weft status", true),
        ("weft doctor --json", true),
        ("weft network create blue", true),
        ("weft network create blue --subnet 10.1.0.0/16 --gateway 10.1.0.1 -o a=b -o c=", true),
        ("weft network create", false),
        ("weft network create blue --subnet 10.1.0.0", false),
        ("weft network create blue --subnet 10.1.2.3/16", false),
        ("weft network create blue --subnet 10.1.0.0/33", false),
        ("weft network create blue -o a", false),
        ("weft network create blue --mtu 67", false),
        ("weft network inspect blue --verbose --json", true),
        ("weft network rm", false),
        ("weft attach blue --netns /n --ip 10.0.0.1 --ip fd00::1 --mac 02:00:00:00:00:01", true),
        ("weft attach blue --pid 7", true),
        ("weft attach blue", false),
        ("weft attach blue --netns /n --pid 7", false),
        ("weft attach blue --pid 0", false),
        ("weft attach blue --netns /n --ip 10.0.0.1/24", true),
        ("weft attach blue --netns /n --ip 10.0.0.1:7950", false),
        ("weft attach blue --netns /n --mac 02:00", false),
        ("weft attach blue --netns /n --ifname sixteen-letters-", false),
        ("weft detach", false),
        ("weft endpoint join web --netns /n", true),
        ("weft endpoint join web", false),
        ("weft table watch blue", true),
        ("weft table create blue t k -", true),
        ("weft table create blue t k", false),
        ("weft pod add blue --netns web --args A=1;B=2 --cap mac=\"x\" --cap {\"ips\":[]}", true),
        ("weft pod add --conf f --pid 7 --bin-dir /a:/b --bin-dir /c --json", true),
        ("weft pod add blue --conf f --netns web", false),
        ("weft pod add --netns web", false),
        ("weft pod add blue", false),
        ("weft pod add blue --netns web --pid 7", false),
        ("weft pod add blue --netns web --args A", false),
        ("weft pod add blue --netns web --cap mac=x", false),
        ("weft pod add blue --netns web --ifname a/b", false),
        ("weft pod del blue --container-id web-1", true),
        ("weft pod del blue --container-id a/b", false),
        ("weft pod check blue --netns web --json", true),
        ("weft pod status", false),
        ("weft pod status blue --netns web", false),
        ("weft pod gc blue --dry-run --json", true),
        ("weft pod gc", false),
        ("weft pod ls --cache-dir /c --container-id web-1", true),
        ("weft cni install --bin-dir /a --bin-dir /b --network pods --force --json", true),
        ("weft cni install --network a/b", false),
        ("weft cni", false),
        ("weft completions bash", true),
        ("weft completions elvishish", false),
    ];
    for (line, is_good) in rows {
        let parsed = parsed(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(parsed.is_ok(), is_good, "{line}: {:?}", parsed.err());
        if let Err(error) = parsed {
            assert_eq!(error.exit_code(), 2, "{line}");
        }
    }
}

#[test]
fn lab_defaults_match_the_demo() {
    let command = LabArgs::augment_args(clap::Command::new("lab"));
    let matches = command.try_get_matches_from(["lab", "run", "--ipv6"]).unwrap();
    let LabCommand::Run(run) = LabArgs::from_arg_matches(&matches).unwrap().command else {
        panic!("not run");
    };
    let LabShape { nodes, networks, endpoints, ipv6, underlay_ipv6, encrypted, weft_bin } =
        run.shape;
    assert_eq!((nodes, networks, endpoints), (3, 2, 2));
    assert!(ipv6 && !underlay_ipv6 && encrypted.is_none() && weft_bin.is_none());
}

#[test]
fn pasted_values_are_accepted() {
    let attach = parsed(&["weft", "attach", "blue", "--pid", "7", "--ip", "10.128.48.77/20"]);
    let Ok(Invocation::Attach(attach)) = attach else { panic!("{attach:?}") };
    assert_eq!(attach.address.addresses, [std::net::IpAddr::from([10, 128, 48, 77])]);

    let create = |subnet| parsed(&["weft", "network", "create", "blue", "--subnet", subnet]);
    let Ok(Invocation::Network(network)) = create(" 10.9.1.0/24") else { panic!("refused") };
    let NetworkCommand::Create(network) = network else { panic!("not create") };
    assert_eq!(network.subnet, ["10.9.1.0/24".parse().unwrap()]);
    let error = create("::ffff:10.9.6.0/120").unwrap_err().to_string();
    assert!(error.contains("`10.9.6.0/24`"), "{error}");

    let members = parsed(&["weft", "members", "--socket", "\"/run/a.sock\""]);
    let Ok(Invocation::Members(members)) = members else { panic!("{members:?}") };
    assert_eq!(members.connection.socket, std::path::Path::new("/run/a.sock"));
}

#[test]
fn advertise_takes_an_address_or_an_interface() {
    use weft_agent_client::config::HostAddress;
    let flags = |value| {
        let agent = parsed(&["weft", "agent", "--advertise", value]);
        let Ok(Invocation::Agent(agent)) = agent else { panic!("{agent:?}") };
        agent.layer().advertise
    };
    assert_eq!(flags("eth0"), Some(HostAddress::Interface("eth0".to_owned())));
    assert_eq!(flags("192.0.2.1/24"), Some(HostAddress::Ip([192, 0, 2, 1].into())));
}

#[test]
fn policy_check_takes_the_port_after_a_colon_or_a_space() {
    let server = |words: &str| {
        let line = format!("weft policy check web {words}");
        let parsed = parsed(&line.split(' ').collect::<Vec<_>>());
        let Ok(Invocation::Policy(PolicyCommand::Check(check))) = parsed else {
            panic!("{parsed:?}")
        };
        check.server()
    };
    for (joined, apart) in [
        ("db:5432", "db 5432"),
        ("dns:53/udp", "dns 53/udp"),
        ("name:db:icmp", "name:db icmp"),
        ("label:tier=front:80", "label:tier=front 80"),
        ("10.0.0.1:80", "10.0.0.1 80"),
        ("[fd00::1]:80", "fd00::1 80"),
    ] {
        assert_eq!(server(joined).unwrap(), server(apart).unwrap(), "{joined}");
    }
    for wrong in ["db", "name:db", "db:0", "fd00::1:80", "db:80 80", "a/b:80"] {
        assert_eq!(server(wrong).unwrap_err().code(), 2, "{wrong}");
    }
}

#[test]
fn other_programs_commands_suggest_the_right_one() {
    for (word, own) in [("node", "members"), ("nodes", "members"), ("container", "ps")] {
        let error = parsed(&["weft", word, "ls"]).unwrap_err().to_string();
        assert!(error.contains(&format!("exists: '{own}'")), "{error}");
    }
}

#[test]
fn the_help_sets_up_a_docker_network() {
    let help = command().render_help().to_string();
    assert!(help.contains("weft network create demo --docker"), "{help}");
    assert!(!help.contains("weft agent &"), "{help}");
}

#[test]
fn empty_name_is_refused() {
    for line in [["weft", "detach", ""], ["weft", "join", ""]] {
        assert!(parsed(&line).is_err());
    }
}

#[test]
fn the_help_lists_every_command_once_under_a_heading() {
    let mut grouped: Vec<&str> =
        groups::GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
    let mut command = command();
    let mut defined: Vec<&str> = command.get_subcommands().map(clap::Command::get_name).collect();
    grouped.sort_unstable();
    defined.sort_unstable();
    assert_eq!(grouped, defined);
    for help in [command.render_help(), command.render_long_help()].map(|help| help.to_string()) {
        assert!(help.contains("Common commands:\n  status       "), "{help}");
        assert!(help.contains("--version") && help.contains("Examples:"), "{help}");
        let commands = help.split("Common commands:").nth(1).unwrap().split("Options:").next();
        assert!(commands.unwrap().lines().all(|line| line.len() <= 80), "{help}");
    }
}

#[test]
fn aliases_parse_like_the_short_or_released_spelling() {
    let parse = |line: &str| format!("{:?}", parsed(&line.split(' ').collect::<Vec<_>>()).unwrap());
    for (alias, original) in [
        ("weft network list", "weft network ls"),
        ("weft network remove blue", "weft network rm blue"),
        ("weft key remove 0123abcd", "weft key rm 0123abcd"),
        ("weft pod list", "weft pod ls"),
        ("weft resolve db:5432", "weft resolve db"),
        ("weft agent --metrics :9464", "weft agent --metrics 0.0.0.0:9464"),
        (
            "weft swarm setup --forget-after-seconds 15m",
            "weft swarm setup --forget-after-seconds 900",
        ),
        ("weft agent --fast-path false", "weft agent --shortcut false"),
    ] {
        assert_eq!(parse(alias), parse(original));
    }
}
