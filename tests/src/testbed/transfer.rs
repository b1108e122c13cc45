//! Large TCP transfers whose plaintext a capture can recognise.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use weft_datapath::kernel::namespace::{Namespace, run_in};

use super::Sandbox;

/// The payload repeats its label between these delimiters.
pub(super) const LABEL_START: &[u8] = b"<plaintext ";
pub(super) const LABEL_END: u8 = b'>';

/// Sends `bytes` bytes from `client` to the address `to` of `server`, which returns them.
///
/// # Errors
/// The connection fails, the data changes, or the transfer exceeds `timeout`.
pub async fn transfer(
    client: &Sandbox,
    server: &Sandbox,
    to: IpAddr,
    label: &str,
    bytes: usize,
    timeout: Duration,
) -> io::Result<()> {
    transfer_between([client.namespace(), server.namespace()], to, label, bytes, timeout).await
}

/// As [`transfer`], between any two namespaces. `to` can be a translated address.
///
/// # Errors
/// As for [`transfer`].
pub async fn transfer_between(
    [client, server]: [&Namespace; 2],
    to: IpAddr,
    label: &str,
    bytes: usize,
    timeout: Duration,
) -> io::Result<()> {
    let open = || if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
    let [client, server] = [client, server].map(|it| run_in(it, open).expect("the namespace"));
    let (client, server) = (client?, server?);
    let any = if to.is_ipv4() { IpAddr::from([0_u8; 4]) } else { IpAddr::from([0_u8; 16]) };
    server.bind(SocketAddr::new(any, 0))?;
    let to = SocketAddr::new(to, server.local_addr()?.port());
    let listener = server.listen(1)?;
    let unit = [LABEL_START, label.as_bytes(), &[LABEL_END]].concat();
    let mut payload = unit.repeat(bytes.div_ceil(unit.len()));
    payload.truncate(bytes);

    let serve = async {
        let (mut stream, mut received) = (listener.accept().await?.0, vec![0; bytes]);
        stream.read_exact(&mut received).await?;
        stream.write_all(&received).await
    };
    let send = async {
        let (mut stream, mut returned) = (client.connect(to).await?, vec![0; bytes]);
        stream.write_all(&payload).await?;
        stream.read_exact(&mut returned).await?;
        if returned == payload { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
    };
    tokio::time::timeout(timeout, async { tokio::try_join!(serve, send).map(drop) }).await?
}
