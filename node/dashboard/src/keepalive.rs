//! A WebSocket that sends pings while it is being read, so that proxies keep it open.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::{Sink, SinkExt, Stream, StreamExt};
use hyper::body::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::{Error, Message};

pub(crate) struct Keepalive<S> {
    socket: WebSocketStream<S>,
    pings: Interval,
}

impl<S> Keepalive<S> {
    pub(crate) fn new(socket: WebSocketStream<S>, period: Duration) -> Self {
        let mut pings = interval_at(Instant::now() + period, period);
        pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { socket, pings }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Stream for Keepalive<S> {
    type Item = Result<Message, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while self.pings.poll_tick(context).is_ready() {
            // A socket with unsent data is not idle.
            if self.socket.poll_flush_unpin(context)?.is_ready() {
                self.socket.start_send_unpin(Message::Ping(Bytes::new()))?;
                let _ = self.socket.poll_flush_unpin(context)?;
            }
        }
        self.socket.poll_next_unpin(context)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Sink<Message> for Keepalive<S> {
    type Error = Error;

    fn start_send(mut self: Pin<&mut Self>, message: Message) -> Result<(), Error> {
        self.socket.start_send_unpin(message)
    }

    fn poll_ready(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.socket.poll_ready_unpin(context)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.socket.poll_flush_unpin(context)
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.socket.poll_close_unpin(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio_tungstenite::tungstenite::protocol::Role;

    use super::*;

    #[tokio::test]
    async fn an_idle_websocket_keeps_sending_pings() {
        let (near, far) = tokio::io::duplex(4096);
        let server = WebSocketStream::from_raw_socket(near, Role::Server, None).await;
        let mut page = WebSocketStream::from_raw_socket(far, Role::Client, None).await;
        tokio::spawn(Keepalive::new(server, Duration::from_millis(5)).count());
        for _ in 0..3 {
            let message = tokio::time::timeout(Duration::from_secs(60), page.next()).await;
            assert!(message.unwrap().unwrap().unwrap().is_ping());
        }
    }
}
