//! A virtio console with one named port (virtio 1.2, 5.3.6.2), which `qemu-guest-agent` opens.

use std::collections::VecDeque;
use std::io;
use std::ops::ControlFlow;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use godwit_proto::record::Record;
use godwit_proto::state::console::AgentPortState;

use super::inbox::{CAPACITY, Inbox};
use super::worker::{ConsoleWorker, signal};
use crate::devices::Pause;
use crate::devices::terminal::Sink;
use crate::devices::virtio::chain::{self, Chain};
use crate::devices::virtio::ring::{Ring, RingError};
use crate::devices::virtio::worker::{Handler, Poller, Source, Worker, WorkerControl};
use crate::devices::virtio::{
    ActivateError, Activation, ActiveQueue, DeviceType, QueuePosition, RestoreError, VirtioDevice,
    VirtioInterrupt,
};
use crate::locked;
use crate::memory::GuestMemory;

/// The name by which udev starts the agent.
const PORT_NAME: &[u8] = b"org.qemu.guest_agent.0";
const F_MULTIPORT: u64 = 1 << 1;
/// Receive and transmit of the port, then of the control messages.
const QUEUE_SIZES: [u16; 4] = [128, 128, 32, 32];
/// The offset of `max_nr_ports` in the configuration space.
const PORTS_OFFSET: u64 = 4;
/// Output beyond this is dropped until the rest is read.
const MAX_OUTPUT_BYTES: usize = 8 << 20;
/// Marks where output was dropped. JSON never contains it, so the damaged response is rejected.
const GAP: u8 = 0;
const MAX_PENDING: usize = 8;
const CONTROL: u64 = 16;

const DEVICE_READY: u16 = 0;
const DEVICE_ADD: u16 = 1;
const PORT_READY: u16 = 3;
const PORT_OPEN: u16 = 6;
const PORT_NAME_EVENT: u16 = 7;

#[derive(Default)]
struct State {
    pending: VecDeque<u16>,
    is_open: bool,
    output: Vec<u8>,
}

/// The host's end of the channel to the guest agent.
pub struct AgentChannel {
    inbox: Arc<Inbox>,
    state: Mutex<State>,
    arrived: Condvar,
    command: Mutex<()>,
}

impl AgentChannel {
    /// Whether a program in the guest has the port open.
    #[must_use]
    pub fn is_open(&self) -> bool {
        locked(&self.state).is_open
    }

    /// Excludes other holders, unless one outlasts `timeout`. It is held from a command to its response, and by a migration
    /// while it pauses the VM, because a response is not part of the device's state.
    #[must_use]
    pub fn lock_commands(&self, timeout: Duration) -> Option<MutexGuard<'_, ()>> {
        let deadline = Instant::now() + timeout;
        loop {
            match self.command.try_lock() {
                Ok(guard) => return Some(guard),
                Err(_) if Instant::now() >= deadline => return None,
                Err(_) => std::thread::sleep(Duration::from_micros(100)),
            }
        }
    }

    /// Queues bytes for the guest, even while it is paused. Returns false, and queues nothing, if too many are waiting.
    #[must_use]
    pub fn send(&self, bytes: &[u8]) -> bool {
        self.inbox.push(bytes)
    }

    /// What the guest has sent since the last call. It is empty only at the deadline.
    #[must_use]
    pub fn receive(&self, deadline: Instant) -> Vec<u8> {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let waited = self
            .arrived
            .wait_timeout_while(locked(&self.state), timeout, |state| {
                state.output.is_empty()
            });
        std::mem::take(&mut waited.unwrap_or_else(PoisonError::into_inner).0.output)
    }
}

struct Output(Arc<AgentChannel>);

impl Sink for Output {
    fn write(&mut self, bytes: &[u8]) {
        let output = &mut locked(&self.0.state).output;
        let free = MAX_OUTPUT_BYTES - output.len();
        output.extend_from_slice(&bytes[..bytes.len().min(free)]);
        if bytes.len() > free {
            output[MAX_OUTPUT_BYTES - 1] = GAP;
        }
        self.0.arrived.notify_all();
    }
}

/// The device. Idle until a driver activates it.
pub(crate) struct AgentPort {
    channel: Arc<AgentChannel>,
    worker: Option<Worker<PortWorker>>,
}

impl AgentPort {
    pub(crate) fn new() -> io::Result<(Self, Arc<AgentChannel>)> {
        let channel = Arc::new(AgentChannel {
            inbox: Arc::new(Inbox::new()?),
            state: Mutex::default(),
            arrived: Condvar::new(),
            command: Mutex::default(),
        });
        Ok((
            Self {
                channel: channel.clone(),
                worker: None,
            },
            channel,
        ))
    }
}

impl VirtioDevice for AgentPort {
    fn device_type(&self) -> DeviceType {
        DeviceType::Console
    }

    fn features(&self) -> u64 {
        F_MULTIPORT
    }

    fn queue_sizes(&self) -> &[u16] {
        &QUEUE_SIZES
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        for (index, byte) in (0..).zip(data) {
            *byte = u8::from(offset.checked_add(index) == Some(PORTS_OFFSET));
        }
    }

    fn activate(&mut self, mut activation: Activation) -> Result<(), ActivateError> {
        let device = DeviceType::Console;
        let need = "the two queues of the port and the two control queues";
        let [receive, transmit, control_receive, control_transmit] =
            activation.take_queues(device, need)?;
        let sink: Box<dyn Sink> = Box::new(Output(self.channel.clone()));
        let (inbox, sink) = (self.channel.inbox.clone(), Arc::new(Mutex::new(sink)));
        let worker = PortWorker {
            data: ConsoleWorker::new([receive, transmit], &activation, inbox, sink),
            receive: Ring::new(control_receive),
            transmit: Ring::new(control_transmit),
            chain: Chain::default(),
            memory: activation.memory,
            interrupt: activation.interrupt,
            channel: self.channel.clone(),
        };
        self.worker = Some(Worker::start(device, "guest-agent", worker)?);
        Ok(())
    }

    fn park(&mut self, _pause: Pause) -> Option<Vec<QueuePosition>> {
        let worker = self.worker.as_ref()?.park();
        let mut positions = worker.data.positions();
        positions.extend([&worker.receive, &worker.transmit].map(|ring| ring.active.position()));
        Some(positions)
    }

    fn worker(&self) -> Option<&dyn WorkerControl> {
        Some(self.worker.as_ref()?)
    }

    fn quiesce(&mut self) -> Vec<ActiveQueue> {
        let Some(worker) = self.worker.take().map(Worker::stop) else {
            return Vec::new();
        };
        worker
            .data
            .into_queues()
            .into_iter()
            .chain([worker.receive.active, worker.transmit.active])
            .collect()
    }

    fn reset(&mut self) {
        *locked(&self.channel.state) = State::default();
        self.channel.inbox.set_content(Vec::new());
    }

    fn save(&self) -> Vec<u8> {
        let state = locked(&self.channel.state);
        let saved = AgentPortState {
            pending: state.pending.clone().into(),
            is_open: state.is_open,
            input: self.channel.inbox.content(),
        };
        saved
            .encode()
            .expect("64 KiB are far below the limit of a record")
    }

    fn restore(&mut self, state: &[u8]) -> Result<(), RestoreError> {
        let invalid = |source| RestoreError {
            device: DeviceType::Console,
            source,
        };
        let AgentPortState {
            pending,
            is_open,
            input,
        } = AgentPortState::decode(state).map_err(|error| invalid(error.into()))?;
        if pending.len() > MAX_PENDING || input.len() > CAPACITY {
            return Err(invalid(
                "the guest agent's port has too much pending input".into(),
            ));
        }
        *locked(&self.channel.state) = State {
            pending: pending.into(),
            is_open,
            output: Vec::new(),
        };
        self.channel.inbox.set_content(input);
        Ok(())
    }
}

struct PortWorker {
    data: ConsoleWorker,
    receive: Ring,
    transmit: Ring,
    chain: Chain,
    memory: GuestMemory,
    interrupt: Arc<dyn VirtioInterrupt>,
    channel: Arc<AgentChannel>,
}

impl PortWorker {
    /// Takes the driver's control messages, and passes it the responses.
    fn exchange(&mut self, poller: &mut Poller) -> Result<(), RingError> {
        let (chain, memory) = (&mut self.chain, &self.memory);
        let mut state = locked(&self.channel.state);
        let mut budget = QUEUE_SIZES[3];
        while budget > 0 && self.transmit.pop(chain, memory)? {
            budget -= 1;
            // `struct virtio_console_control`: the port, the event and a value.
            let message = chain::take_front::<8>(memory, &mut chain.readable)?;
            match message
                .map(|[.., e0, e1, v0, v1]| (u16::from_le_bytes([e0, e1]), [v0, v1] != [0, 0]))
            {
                Some((DEVICE_READY, true)) => state.pending.push_back(DEVICE_ADD),
                Some((PORT_READY, true)) => state.pending.extend([PORT_NAME_EVENT, PORT_OPEN]),
                Some((PORT_OPEN, is_open)) => state.is_open = is_open,
                _ => {}
            }
            state.pending.truncate(MAX_PENDING);
            self.transmit.give_back(chain, memory, 0)?;
        }
        if budget == 0 {
            poller.again(CONTROL);
        }
        while let Some(event) = state.pending.front().copied()
            && self.receive.pop(chain, memory)?
        {
            state.pending.pop_front();
            let name = if event == PORT_NAME_EVENT {
                PORT_NAME
            } else {
                &[]
            };
            let message = [&[0; 4], &event.to_le_bytes()[..], &[1, 0], name].concat();
            let written = chain::scatter(memory, &chain.writable, &message)?;
            self.receive.give_back(chain, memory, written)?;
        }
        Ok(())
    }
}

impl Handler for PortWorker {
    fn sources(&self) -> Vec<Source> {
        let control =
            [&self.receive, &self.transmit].map(|ring| Source::kick(&ring.active.kick, CONTROL));
        self.data.sources().into_iter().chain(control).collect()
    }

    fn handle(&mut self, token: u64, poller: &mut Poller) -> ControlFlow<()> {
        if token != CONTROL {
            return self.data.handle(token, poller);
        }
        let exchanged = self.exchange(poller);
        let rings = [&mut self.receive, &mut self.transmit];
        signal(rings, &self.memory, &*self.interrupt);
        self.interrupt.continue_or_reset(exchanged)
    }
}
