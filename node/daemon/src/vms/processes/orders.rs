//! The queue of a supervisor's orders, for which it can wait together with its process.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SendError, Sender};
use std::time::{Duration, Instant};

use godwit_system::wait::{self, Watched};
use rustix::event::{EventfdFlags, eventfd};

use super::supervisor::Order;

/// Keeps a process that sends unrequested data from making its supervisor spin.
pub(super) const MIN_PAUSE: Duration = Duration::from_millis(10);

pub(super) struct OrderSender {
    queue: Sender<Order>,
    doorbell: Arc<OwnedFd>,
}

pub(super) struct Orders {
    pub(super) queue: Receiver<Order>,
    is_woken: Arc<AtomicBool>,
    doorbell: Arc<OwnedFd>,
}

pub(super) fn channel() -> io::Result<(OrderSender, Orders)> {
    let doorbell = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
    let (sender, queue) = mpsc::channel();
    let sender = OrderSender {
        queue: sender,
        doorbell: doorbell.clone(),
    };
    Ok((
        sender,
        Orders {
            queue,
            is_woken: Arc::default(),
            doorbell,
        },
    ))
}

impl OrderSender {
    pub(super) fn send(&self, order: Order) -> Result<(), SendError<Order>> {
        self.queue.send(order)?;
        // This fails only if the counter is full, and so readable.
        let _ = rustix::io::write(&self.doorbell, &1u64.to_ne_bytes());
        Ok(())
    }
}

impl Orders {
    /// Returns a function that ends the current or the next wait. Unlike a sender, it does not keep the queue open.
    pub(super) fn waker(&self) -> impl Fn() + Send + use<> {
        let (is_woken, doorbell) = (self.is_woken.clone(), self.doorbell.clone());
        move || {
            is_woken.store(true, Ordering::SeqCst);
            let _ = rustix::io::write(&doorbell, &1u64.to_ne_bytes());
        }
    }

    /// Waits for the next order. Times out early if `process` becomes readable, as its connection does when the VM exits.
    pub(super) fn next(
        &self,
        process: &impl AsFd,
        timeout: Duration,
    ) -> Result<Order, RecvTimeoutError> {
        // Reset before the queue is checked, so that no order is missed. This fails if the counter is 0.
        let _ = rustix::io::read(&self.doorbell, &mut [0; 8]);
        if let Ok(order) = self.queue.try_recv() {
            return Ok(order);
        }
        if self.is_woken.swap(false, Ordering::SeqCst) {
            return Err(RecvTimeoutError::Timeout);
        }
        let watched = [
            Watched::readable(&self.doorbell),
            Watched::readable(process),
        ];
        let waited = wait::ready(watched, Some(Instant::now() + timeout));
        self.queue.recv_timeout(match waited {
            Ok([false, true]) => timeout.min(MIN_PAUSE),
            Ok(_) => Duration::ZERO,
            Err(_) => timeout,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn an_order_or_the_exit_of_the_process_ends_the_wait() {
        let ((sender, orders), (connection, process)) =
            (channel().unwrap(), UnixStream::pair().unwrap());
        let next = || orders.next(&connection, Duration::from_hours(1));
        std::thread::scope(|scope| {
            scope.spawn(|| sender.send(Order::End).unwrap());
            assert!(matches!(next(), Ok(Order::End)));
        });
        drop(process);
        assert!(matches!(next(), Err(RecvTimeoutError::Timeout)));
    }
}
