//! Configurations of a stock host. The scripts see the addresses in `$HOST`, `$PEER` and `$ROUTER`.

/// One aspect of a host's configuration.
#[derive(Default)]
pub(super) struct Profile {
    pub(super) name: &'static str,
    /// Runs before the engine and the agent start.
    pub(super) setup: &'static str,
    /// Runs on the second node.
    pub(super) peer: &'static str,
    /// Runs while containers exist, and must change nothing for them.
    pub(super) reload: &'static str,
    pub(super) fault: Option<Fault>,
}

/// A setting that cuts off traffic.
pub(super) struct Fault {
    pub(super) script: &'static str,
    /// The path that fails, and the doctor check that reports the cause.
    pub(super) path: &'static str,
    pub(super) check: &'static str,
}

/// The combination that runs without `WEFT_HOSTS`.
pub(super) const COMBINED: &str = "ipv6+vpn+firewalld+bans+resolved";
/// The combinations that `WEFT_HOSTS=all` runs.
pub(super) const ALL: &str = "ipv6 ipv6+firewalld firewalld+zones ipv6+ufw+bans ufw+reject \
    ipv6+vpn resolved resolved-link firewalld-iptables";

pub(super) fn named(name: &str) -> Profile {
    let mut all = firewalls().into_iter().chain(routes()).chain(resolvers());
    all.find(|profile| profile.name == name).unwrap_or_else(|| panic!("no profile `{name}`"))
}

fn firewalls() -> [Profile; 6] {
    [
        Profile {
            name: "firewalld-iptables",
            setup: "sed -i '/^FirewallBackend/s/=.*/=iptables/' /etc/firewalld/firewalld.conf
                firewall-offline-cmd --add-port={7950/tcp,7950/udp,4789/udp}
                systemctl start dbus firewalld
                timeout 60 sh -c 'until firewall-cmd --state; do sleep 0.2; done'",
            reload: "systemctl restart firewalld
                timeout 60 sh -c 'until firewall-cmd --state; do sleep 0.2; done'",
            ..Profile::default()
        },
        Profile {
            name: "firewalld",
            // The unit is active before firewalld responds, and Docker looks for it only once.
            setup: "firewall-offline-cmd --add-port={7950/tcp,7950/udp,4789/udp}
                systemctl start dbus firewalld
                timeout 60 sh -c 'until firewall-cmd --state; do sleep 0.2; done'",
            reload: "systemctl restart firewalld
                timeout 60 sh -c 'until firewall-cmd --state; do sleep 0.2; done'",
            fault: Some(Fault {
                script: "sed -i '/^StrictForwardPorts/s/no/yes/' /etc/firewalld/firewalld.conf
                    firewall-cmd --reload",
                path: "service",
                check: "firewall firewalld",
            }),
            ..Profile::default()
        },
        Profile {
            name: "zones",
            setup: "firewall-cmd --permanent --zone=external --add-interface=eth0
                firewall-cmd --permanent --zone=external --add-port={7950/tcp,7950/udp,4789/udp}
                firewall-cmd --set-default-zone=drop; firewall-cmd --reload",
            reload: "firewall-cmd --reload",
            ..Profile::default()
        },
        Profile {
            name: "ufw",
            setup: "ufw allow 7950; ufw allow 4789/udp; ufw --force enable",
            reload: "ufw reload",
            ..Profile::default()
        },
        Profile {
            name: "reject",
            reload: "ufw default reject routed",
            fault: Some(Fault {
                script: "ufw route deny to any port 80",
                path: "service",
                check: "firewall ip filter ufw-user-forward",
            }),
            ..Profile::default()
        },
        Profile {
            name: "bans",
            setup: BANS,
            reload: BANS,
            fault: Some(Fault {
                script: "iptables -I DOCKER-USER -p tcp --dport 443 -j REJECT",
                path: "egress",
                check: "firewall ip filter DOCKER-USER",
            }),
            ..Profile::default()
        },
    ]
}

const BANS: &str = "printf '%s\\n' '*filter' ':DOCKER-USER -' \"-A DOCKER-USER -s $PEER -j DROP\" \
    '-A DOCKER-USER -p tcp --dport 25 -j REJECT' '-A DOCKER-USER -j RETURN' COMMIT |
    iptables-restore --noflush";

fn routes() -> [Profile; 2] {
    [
        Profile { name: "ipv6", setup: "ip route add default via $ROUTER6", ..Profile::default() },
        Profile {
            name: "vpn",
            // On recent kernels, firewalld's strict filter drops even the host's own IPv6 packets
            // from wg-quick's tunnel.
            setup: "sed -i '/^IPv6_rpfilter/s/=.*/=no/' /etc/firewalld/firewalld.conf
                tunnel 1 $PEER 0.0.0.0/0,::/0",
            peer: "tunnel 2 $HOST 100.64.0.1,fd7a::1; ip route add default via $ROUTER6
                sysctl -qw net.ipv6.conf.all.forwarding=1
                for tables in iptables ip6tables; do
                  $tables -A FORWARD -i wg0 -j ACCEPT; $tables -A FORWARD -o wg0 -j ACCEPT
                done
                iptables -t nat -A POSTROUTING -s 100.64.0.1 -j MASQUERADE
                ip6tables -t nat -A POSTROUTING -s fd7a::1 -j MASQUERADE",
            // The rules now get priorities ahead of Weft's.
            reload: "systemctl restart wg-quick@wg0",
            fault: Some(Fault {
                script: "ip -6 rule add priority 1 to fd00:61::/64 iif lo table 51820",
                path: "IPv6 from the host",
                check: "routing rule 1",
            }),
        },
    ]
}

fn resolvers() -> [Profile; 2] {
    let reload = "systemctl restart systemd-resolved";
    let per_link = "resolved ''; resolvectl dns eth0 $ROUTER";
    [
        Profile { name: "resolved", setup: "resolved $ROUTER", reload, ..Profile::default() },
        Profile { name: "resolved-link", setup: per_link, reload, ..Profile::default() },
    ]
}
