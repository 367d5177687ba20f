//! Binds target connections to the configured source address.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use tokio::net::TcpSocket;

/// Creates a socket for connecting to `destination` from one of `sources`, or from any address if
/// there are none. It fails rather than use another address, so an agent that loses a floating
/// address becomes unhealthy.
pub(super) fn socket_for(destination: SocketAddr, sources: &[IpAddr]) -> io::Result<TcpSocket> {
    let socket = if destination.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }?;

    // A loopback target may accept only loopback clients.
    if sources.is_empty()
        || (destination.ip().is_loopback() && !sources.iter().any(IpAddr::is_loopback))
    {
        return Ok(socket);
    }

    let Some(source) = sources
        .iter()
        .find(|source| source.is_ipv4() == destination.is_ipv4())
    else {
        let message = format!(
            "`source_address` has no address in the family of {}",
            destination.ip()
        );
        return Err(io::Error::new(io::ErrorKind::AddrNotAvailable, message));
    };

    socket.bind(SocketAddr::new(*source, 0)).map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("failed to use source address {source}: {error}"),
        )
    })?;
    Ok(socket)
}
