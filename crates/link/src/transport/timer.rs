//! Hot path. The timers of quinn, without wake-ups for deadlines that no longer apply (ADR 111).
//!
//! If a timer of tokio is moved to a later time, the thread still wakes up at the earlier one. Quinn does this after each
//! acknowledgement.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use tokio::time::{Sleep, sleep_until};

/// A timer that moves further is replaced. A busy link mostly moves it less, and moving is cheaper.
const MAX_MOVE: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub(super) struct LinkRuntime;

impl Runtime for LinkRuntime {
    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(Timer(Box::pin(sleep_until(deadline.into()))))
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        TokioRuntime.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

#[derive(Debug)]
struct Timer(Pin<Box<Sleep>>);

impl AsyncTimer for Timer {
    /// Quinn polls the timer after this call, so the new one gets its waker.
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        if deadline > self.0.deadline().into_std() + MAX_MOVE {
            self.0.set(sleep_until(deadline.into()));
        } else {
            self.0.as_mut().reset(deadline.into());
        }
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context) -> Poll<()> {
        Future::poll(self.0.as_mut(), cx)
    }
}
