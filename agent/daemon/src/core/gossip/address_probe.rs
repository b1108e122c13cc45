//! Asks which node runs at an address. Unlike a hello, the probe changes nothing on that node.

use std::net::{IpAddr, SocketAddr};

use weft_networkdb::{Markers, ProbeReply};

use super::noise::{HANDSHAKE_TIMEOUT, NoiseError, Secrets, within};
use super::streams::dial;

/// Returns `None` if the node has the cluster key, but closed the stream. Releases 0.1.0 and 0.2.0
/// do so, and so does a node that is overloaded or stopping.
///
/// # Errors
/// No agent of this cluster answers at the address.
pub(crate) async fn probe(
    source: IpAddr,
    to: SocketAddr,
    secrets: Secrets,
) -> Result<Option<ProbeReply>, NoiseError> {
    let (mut reader, mut writer) = dial(Some(source), to, Some(secrets)).await?;
    let exchange = async {
        writer.write_frame(&Markers::probe_request()).await?;
        let Some(frame) = reader.read_frame().await? else { return Ok(None) };
        let mut reply = ProbeReply::read(&frame).ok_or(NoiseError::Damaged)?;
        // Releases before 0.6.0 close the stream instead.
        if let Ok(Some(frame)) = reader.read_frame().await {
            reply.read_source(&frame);
        }
        Ok(Some(reply))
    };
    within(HANDSHAKE_TIMEOUT, exchange).await
}
