//! `weft ping`: sends a full-size packet through each transport that the cluster uses.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::time::Instant;
use weft_agent_client::views::PathKind;
use weft_agent_diagnostics::doctor::encryption::{no_keys, remedy};
use weft_agent_diagnostics::doctor::paths;
use weft_agent_diagnostics::doctor::tunnels::{self, Outcome, PeerProbe};
use weft_agent_prober::tunnels::{Path, Peer, ends};
use weft_api::Definition;
use weft_api::control::{AgentError, MemberResource, PingRequest, PingResource};

use super::{PROBE_TIMEOUT, Prober, find_member};
use crate::control::Answer;
use crate::host::kernel_release;

/// Maximum probe size in bytes. It leaves room for the encapsulation.
const SIZE_MAX: u32 = 65_000;

impl Prober {
    /// Sends one probe through each transport. Returns the first that gets no reply, or else that
    /// of the first transport.
    pub(crate) async fn ping(&self, member: &str, request: PingRequest) -> Answer<PingResource> {
        let member = find_member(&self.cluster, member).await?;
        if member.this {
            let error = format!("`{}` is this node, so there is no tunnel to it", member.name);
            return Err(AgentError::invalid(error).with_hint("`weft members` lists the peers"));
        }
        if let Some(size) = request.size.filter(|size| *size > SIZE_MAX) {
            let error = format!("a probe of {size} bytes does not fit in an IP packet");
            let hint = format!("use a size of at most {SIZE_MAX}");
            return Err(AgentError::invalid(error).with_hint(hint));
        }
        if self.mesh_path(member.id).await.is_some() {
            return self.ping_encrypted(&member, &request).await;
        }
        let state = self.core.state().await?;
        let is_expected = ends::expected_direct_peers(&state).contains(&member.id);
        if !self.uses_vxlan().await? {
            if !is_expected && !ends::measures_paths(&state, member.id) {
                let name = &member.name;
                let error =
                    format!("`{name}` runs 0.6.0, which has a tunnel only for its containers");
                let hint =
                    "upgrade that node, or ping it from a host that shares a network with it";
                return Err(AgentError::unavailable(error).with_hint(hint));
            }
            return self.ping_encrypted(&member, &request).await;
        }
        let has_both = is_expected && self.wireguard.has_device();
        // A size that suits the unencrypted networks can be too large for the encrypted ones.
        let largest = self.uplink.largest_mtu(Definition::ENCRYPTED_OVERLAY);
        let smaller = PingRequest { size: request.size.filter(|it| *it < largest), ..request };
        let encrypted =
            OptionFuture::from(has_both.then(|| self.ping_encrypted(&member, &smaller)));
        let (plain, encrypted) = tokio::join!(self.ping_plain(&member, &request), encrypted);
        let (plain, encrypted) = (plain?, encrypted.transpose()?);
        Ok(encrypted.filter(|it| it.time_us.is_none() && plain.time_us.is_some()).unwrap_or(plain))
    }

    async fn ping_plain(
        &self,
        member: &MemberResource,
        request: &PingRequest,
    ) -> Answer<PingResource> {
        if let Some(why) = self.receiver_error().await {
            let error = format!("this node cannot receive probes: {why}");
            return Err(AgentError::unavailable(error).with_hint("run `weft doctor` for details"));
        }
        let state = self.core.state().await?;
        let size = request.size.unwrap_or_else(|| self.full_size(&state, Definition::OVERLAY));
        let peer = Peer { asker: state.id(), address: member.address.ip() };
        let address = SocketAddr::new(peer.address, self.tunnels.port());
        if !request.explain {
            let time = self.tunnels.ask(peer, size as usize).await.ok();
            return Ok(resource(member, address, size, time));
        }
        let (id, deadline) = (member.id, Instant::now() + PROBE_TIMEOUT);
        let port = state.records.tunnel(id).map(|record| record.port);
        let outcome = self.try_path(id, peer, port, size, deadline).await;
        let tried = PeerProbe { id, name: member.name.clone(), outcome };
        let (problem, hint) = tunnels::explain(&self.probe_settings(size).await, &tried);
        let time = if let Outcome::Path(Path::Whole(time)) = outcome { Some(time) } else { None };
        Ok(PingResource { problem, hint, ..resource(member, address, size, time) })
    }

    async fn ping_encrypted(
        &self,
        member: &MemberResource,
        request: &PingRequest,
    ) -> Answer<PingResource> {
        let (state, ip) = (self.core.state().await?, member.address.ip());
        let mesh_path = paths::of(&state, member.id);
        let size = match request.size {
            Some(size) => size,
            None => {
                let full = self.full_size(&state, Definition::ENCRYPTED_OVERLAY);
                self.path_mtu(member.id).await.map_or(full, |mtu| mtu.min(full))
            }
        };
        let time = self.tunnels.ping_encrypted(ip, size).await.map_err(|error| {
            AgentError::unavailable(format!("cannot ping through WireGuard: {error:#}"))
                .with_hint("run `weft doctor` for details")
        })?;
        let port = ends::published_port(&state, member.id).unwrap_or_default();
        let endpoint = mesh_path.as_ref().and_then(|path| path.endpoint);
        let mut ping = resource(member, endpoint.unwrap_or(SocketAddr::new(ip, port)), size, time);
        if request.explain && time.is_none() {
            if let Err(own) = self.wireguard.try_encryption().await {
                let hint = remedy(own.obstacle, &kernel_release());
                return Ok(PingResource { problem: Some(own.text), hint: Some(hint), ..ping });
            }
            (ping.problem, ping.hint) = match mesh_path {
                Some(path) if matches!(path.kind, PathKind::None | PathKind::Pending) => {
                    Some(paths::no_path(&member.name, &path)).unzip()
                }
                Some(_) => (None, None),
                None => self.explain_direct_path(member, port, size).await?,
            };
        }
        Ok(ping)
    }

    /// Measures a direct pair's path, and returns its problem and the hint.
    async fn explain_direct_path(
        &self,
        member: &MemberResource,
        port: u16,
        size: u32,
    ) -> Answer<(Option<String>, Option<String>)> {
        let (peers, now) = ([member.id], std::time::Instant::now());
        let measured = self.wireguard.paths.test(&peers, now, PROBE_TIMEOUT / 2).await;
        let state = self.core.state().await?;
        if measured.is_empty() && !ends::expected_direct_peers(&state).contains(&member.id) {
            let problem = "the peer has no WireGuard device".to_owned();
            return Ok((Some(problem), Some("run `weft doctor` on the peer".to_owned())));
        }
        let check = paths::direct_check(&state, member.id, measured.get(&member.id));
        let check = check.unwrap_or_else(|| no_keys(&member.name, port));
        let mtu =
            measured.get(&member.id).and_then(|it| paths::container_mtu(&state, member.id, it));
        let too_large = mtu.filter(|mtu| *mtu < size).map(|mtu| {
            let hint = "omit `--size`; containers adapt to the path".to_owned();
            (format!("the path carries packets of up to {mtu} bytes"), hint)
        });
        Ok(check.hint.map(|hint| (check.detail, hint)).or(too_large).unzip())
    }
}

fn resource(
    member: &MemberResource,
    address: SocketAddr,
    size: u32,
    time: Option<Duration>,
) -> PingResource {
    let time_us = time.and_then(|time| u64::try_from(time.as_micros()).ok());
    let (node, name) = (member.id, member.name.clone());
    PingResource { node, name, address, size, time_us, problem: None, hint: None }
}
