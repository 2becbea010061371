//! The console, as the transport sees it, and the handle through which the rest of the VMM uses it.

use std::io;
use std::sync::{Arc, Mutex};

use vmm_sys_util::eventfd::EventFd;

use super::inbox::Inbox;
use super::persist;
use super::worker::ConsoleWorker;
use crate::devices::Pause;
use crate::devices::output::OutputGate;
use crate::devices::terminal::{InputPort, Sink};
use crate::devices::virtio::requests::read_config;
use crate::devices::virtio::worker::{Worker, WorkerControl};
use crate::devices::virtio::{
    ActivateError, Activation, ActiveQueue, DeviceType, QueuePosition, RestoreError, VirtioDevice,
    VirtioInterrupt,
};
use crate::locked;

/// The configuration space has the terminal's size (5.3.3).
const F_SIZE: u64 = 1 << 0;
/// Entries of the receive and the transmit queue.
const QUEUE_SIZES: [u16; 2] = [128, 128];
/// `struct virtio_console_config`: columns, rows, ports, emergency write.
const CONFIG_SIZE: usize = 12;

/// Size of the terminal, in characters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WindowSize {
    /// Width.
    pub columns: u16,
    /// Height.
    pub rows: u16,
}

#[derive(Default)]
struct Window {
    size: WindowSize,
    /// Set while the device is active.
    interrupt: Option<Arc<dyn VirtioInterrupt>>,
}

struct Shared {
    inbox: Arc<Inbox>,
    window: Mutex<Window>,
}

/// A virtio console. Idle until a driver activates it.
pub struct Console {
    shared: Arc<Shared>,
    sized: bool,
    /// Only the worker locks it. The device holds it so that it outlives the worker.
    sink: Arc<Mutex<Box<dyn Sink>>>,
    worker: Option<Worker<ConsoleWorker>>,
}

/// Passes input to a console and informs it about the size of the terminal.
#[derive(Clone)]
pub struct ConsoleHandle(Arc<Shared>);

impl ConsoleHandle {
    /// Informs the driver about a new size of the terminal. Does nothing if the console was created
    /// without a size.
    pub fn resize(&self, size: WindowSize) {
        let mut window = locked(&self.0.window);
        if window.size == size {
            return;
        }
        window.size = size;
        if let Some(interrupt) = &window.interrupt
            && let Err(error) = interrupt.config_changed()
        {
            tracing::warn!(%error, "cannot notify the guest driver of the new terminal size");
        }
    }
}

impl InputPort for ConsoleHandle {
    fn offer(&self, bytes: &[u8]) -> usize {
        self.0.inbox.offer(bytes)
    }

    fn space(&self) -> &EventFd {
        self.0.inbox.space()
    }
}

impl Console {
    /// Creates a console with `sink` for its output. With `size`, the driver is informed about the
    /// terminal's size.
    ///
    /// # Errors
    /// The kernel's error when no eventfd can be created.
    pub fn new(sink: Box<dyn Sink>, size: Option<WindowSize>) -> io::Result<(Self, ConsoleHandle)> {
        let shared = Arc::new(Shared {
            inbox: Arc::new(Inbox::new()?),
            window: Mutex::new(Window {
                size: size.unwrap_or_default(),
                interrupt: None,
            }),
        });
        let console = Self {
            shared: shared.clone(),
            sized: size.is_some(),
            sink: Arc::new(Mutex::new(sink)),
            worker: None,
        };
        Ok((console, ConsoleHandle(shared)))
    }

    /// Sends the output through `gate`.
    pub(crate) fn gate_by(&self, gate: &Arc<OutputGate>) {
        let mut sink = locked(&self.sink);
        *sink = gate.wrap(std::mem::take(&mut *sink));
    }
}

impl VirtioDevice for Console {
    fn device_type(&self) -> DeviceType {
        DeviceType::Console
    }

    fn features(&self) -> u64 {
        if self.sized { F_SIZE } else { 0 }
    }

    fn queue_sizes(&self) -> &[u16] {
        &QUEUE_SIZES
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        let size = locked(&self.shared.window).size;
        let mut space = [0; CONFIG_SIZE];
        space[..2].copy_from_slice(&size.columns.to_le_bytes());
        space[2..4].copy_from_slice(&size.rows.to_le_bytes());
        space[4] = 1;
        read_config(&space, offset, data);
    }

    fn activate(&mut self, mut activation: Activation) -> Result<(), ActivateError> {
        let device = DeviceType::Console;
        let queues = activation.take_queues(device, "both the receive and the transmit queue")?;
        let (inbox, sink) = (self.shared.inbox.clone(), self.sink.clone());
        let handler = ConsoleWorker::new(queues, &activation, inbox, sink);
        self.worker = Some(Worker::start(device, "virtio-console", handler)?);
        locked(&self.shared.window).interrupt = Some(activation.interrupt);
        self.shared.inbox.open();
        Ok(())
    }

    fn park(&mut self, pause: Pause) -> Option<Vec<QueuePosition>> {
        if pause == Pause::Full {
            self.shared.inbox.close();
            locked(&self.shared.window).interrupt = None;
        }
        Some(self.worker.as_ref()?.park().positions())
    }

    fn worker(&self) -> Option<&dyn WorkerControl> {
        Some(self.worker.as_ref()?)
    }

    fn quiesce(&mut self) -> Vec<ActiveQueue> {
        let Some(worker) = self.worker.take() else {
            return Vec::new();
        };
        self.shared.inbox.close();
        locked(&self.shared.window).interrupt = None;
        worker.stop().into_queues().into()
    }

    fn save(&self) -> Vec<u8> {
        persist::save(
            locked(&self.shared.window).size,
            self.shared.inbox.content(),
        )
    }

    fn restore(&mut self, state: &[u8]) -> Result<(), RestoreError> {
        let (size, input) = persist::restore(state)
            .map_err(|error| RestoreError::new(DeviceType::Console, error))?;
        locked(&self.shared.window).size = size;
        self.shared.inbox.set_content(input);
        Ok(())
    }
}
