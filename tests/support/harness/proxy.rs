//! Forwards TCP connections, so that a test can cut the network between two processes.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::unused_address;

pub(crate) struct Proxy {
    pub(crate) address: String,
    /// While this is set, connections stay open but transfer no data.
    pub(crate) blocked: watch::Sender<bool>,
}

impl Proxy {
    pub(crate) async fn open(to: String) -> anyhow::Result<Self> {
        let address = unused_address();
        let listener = TcpListener::bind(&address).await?;
        let (blocked, receiver) = watch::channel(false);
        tokio::spawn(serve(listener, to, receiver));
        Ok(Self { address, blocked })
    }
}

pub(crate) async fn serve(listener: TcpListener, to: String, blocked: watch::Receiver<bool>) {
    while let Ok((near, _)) = listener.accept().await {
        tokio::spawn(forward(near, to.clone(), blocked.clone()));
    }
}

async fn forward(near: TcpStream, to: String, mut blocked: watch::Receiver<bool>) {
    if blocked.wait_for(|blocked| !blocked).await.is_err() {
        return;
    }
    let Ok(far) = TcpStream::connect(to).await else {
        return;
    };
    let ((near_in, near_out), (far_in, far_out)) = (near.into_split(), far.into_split());
    tokio::select! {
        () = copy(near_in, far_out, blocked.clone()) => {}
        () = copy(far_in, near_out, blocked) => {}
    }
}

/// Copies data in one direction. Waits while the proxy is blocked.
async fn copy(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, mut blocked: watch::Receiver<bool>) {
    let mut buffer = vec![0; 16 * 1024];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        if blocked.wait_for(|blocked| !blocked).await.is_err()
            || to.write_all(&buffer[..length]).await.is_err()
        {
            return;
        }
    }
}
