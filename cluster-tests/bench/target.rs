//! The echo and bulk transfer server that every tunnel in the benchmark forwards to.

use std::{io, net::SocketAddr, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
};

use crate::wire::{
    GO, READY, REQUEST_SIZE, SessionRequest, invalid_data, receive_blocks, send_blocks,
};

/// Listen backlog, large enough that a burst of opens drops no connections.
const BACKLOG: u32 = 4096;
/// Kept small because each of thousands of idle sessions holds one.
const ECHO_BUFFER_SIZE: usize = 2048;
/// Delay after a failed accept, such as when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Listens on a free loopback port, passes its address to `on_listening`, and serves sessions.
pub(crate) async fn serve(on_listening: impl FnOnce(SocketAddr)) -> io::Result<()> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(SocketAddr::from(([127, 0, 0, 1], 0)))?;
    let listener = socket.listen(BACKLOG)?;
    on_listening(listener.local_addr()?);
    loop {
        match listener.accept().await {
            // Session errors are reported by the caller.
            Ok((socket, _)) => drop(tokio::spawn(serve_session(socket))),
            Err(error) => {
                eprintln!("accept: {error}");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

async fn serve_session(mut socket: TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let mut request = [0; REQUEST_SIZE];
    socket.read_exact(&mut request).await?;
    match SessionRequest::decode(request)? {
        SessionRequest::Echo => echo(socket).await,
        SessionRequest::Upload => {
            socket.write_u8(READY).await?;
            let received = receive_blocks(&mut socket).await?;
            socket.write_u64(received).await?;
            wait_for_close(socket).await
        }
        SessionRequest::Download { millis, rate } => {
            socket.write_u8(READY).await?;
            let go = socket.read_u8().await?;
            if go != GO {
                return Err(invalid_data(format!("expected GO, got {go:#04x}")));
            }
            send_blocks(&mut socket, Duration::from_millis(millis.into()), rate).await?;
            wait_for_close(socket).await
        }
    }
}

async fn echo(mut socket: TcpStream) -> io::Result<()> {
    let mut buffer = [0; ECHO_BUFFER_SIZE];
    loop {
        match socket.read(&mut buffer).await? {
            0 => return Ok(()),
            read => socket.write_all(&buffer[..read]).await?,
        }
    }
}

/// Waits for the caller to close first, because some tunnels truncate the stream if the target
/// closes early.
async fn wait_for_close(mut socket: TcpStream) -> io::Result<()> {
    while socket.read(&mut [0; 64]).await? > 0 {}
    Ok(())
}
