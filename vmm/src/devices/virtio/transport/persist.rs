//! Saves and restores a virtio-pci function.
//!
//! A record is checked completely before any of it is applied, so a refused record leaves the
//! function unchanged. Values that the guest could have written through registers are accepted.
//! Others (fixed configuration bits, features that were never offered, vectors that do not exist,
//! rings outside memory) are refused by name.

use std::sync::atomic::Ordering;

use godwit_proto::state::pci::{PciDeviceState, VirtioTransportState};

use crate::devices::pci::{StateError, check, check_len};

use super::pci_device::State;
use super::queue::QueueRegisters;
use super::{NO_VECTOR, feature, status};

const STATUS_BITS: u8 = status::ACKNOWLEDGE
    | status::DRIVER
    | status::DRIVER_OK
    | status::FEATURES_OK
    | status::NEEDS_RESET
    | status::FAILED;
const ISR_BITS: u8 = 3;

pub(super) fn save(state: &State) -> Result<PciDeviceState, StateError> {
    if !state.paused && !state.parked {
        return Err(StateError::Running);
    }
    let registers = &state.registers;
    let interrupt = &registers.interrupt;
    let event_idx = registers.event_idx();
    Ok(PciDeviceState {
        transport: VirtioTransportState {
            device_type: state.device.device_type() as u16,
            status: registers.status(),
            device_feature_select: registers.device_feature_select,
            driver_feature_select: registers.driver_feature_select,
            negotiated_features: registers.driver_features,
            config_generation: interrupt.generation.load(Ordering::Acquire),
            config_vector: interrupt.config_vector.load(Ordering::Acquire),
            queue_vectors: interrupt
                .queue_vectors
                .iter()
                .map(|v| v.load(Ordering::Acquire))
                .collect(),
            queues: registers.queues.iter().map(|q| q.save(event_idx)).collect(),
            queue_select: registers.queue_select,
            isr: interrupt.isr.load(Ordering::Acquire),
        },
        ..state.pci.save(state.device.save())
    })
}

/// Applies a record to `state`; the caller then applies the configuration space.
pub(super) fn restore(state: &mut State, saved: &PciDeviceState) -> Result<(), StateError> {
    if state.registers.status() != 0 {
        return Err(StateError::Running);
    }
    state.pci.check(saved)?;
    check_transport(state, &saved.transport)?;
    let queues = check_queues(state, &saved.transport)?;
    // This is the last step that can fail, and a failure leaves the device unchanged.
    state.device.restore(&saved.device)?;

    state.paused = true;
    state.restored = true;
    state.pci.restore(saved);

    let transport = &saved.transport;
    let registers = &mut state.registers;
    registers.device_feature_select = transport.device_feature_select;
    registers.driver_feature_select = transport.driver_feature_select;
    registers.driver_features = transport.negotiated_features;
    registers.queue_select = transport.queue_select;
    registers.queues = queues;
    let interrupt = &registers.interrupt;
    interrupt
        .msix_enabled
        .store(saved.msix.enabled, Ordering::Release);
    interrupt
        .generation
        .store(transport.config_generation, Ordering::Release);
    interrupt
        .config_vector
        .store(transport.config_vector, Ordering::Release);
    for (register, vector) in interrupt.queue_vectors.iter().zip(&transport.queue_vectors) {
        register.store(*vector, Ordering::Release);
    }
    interrupt.isr.store(transport.isr, Ordering::Release);
    interrupt.status.store(transport.status, Ordering::Release);
    Ok(())
}

fn check_transport(state: &State, saved: &VirtioTransportState) -> Result<(), StateError> {
    let kind = state.device.device_type();
    check(
        saved.device_type == kind as u16,
        "transport.device_type",
        saved.device_type,
        || format!("the device is {kind:?}"),
    )?;
    check(
        saved.status & !STATUS_BITS == 0 && status_in_order(saved.status),
        "transport.status",
        saved.status,
        || "this combination of bits is invalid".into(),
    )?;
    let offered = state.registers.offered;
    let negotiated = saved.negotiated_features;
    if saved.status & status::FEATURES_OK != 0 {
        check(
            negotiated & !offered == 0,
            "transport.negotiated_features",
            negotiated,
            || format!("this device offers only {offered:#x}"),
        )?;
        check(
            negotiated & feature::VERSION_1 != 0,
            "transport.negotiated_features",
            negotiated,
            || "it must include VIRTIO_F_VERSION_1".into(),
        )?;
    }
    check(
        saved.isr & !ISR_BITS == 0,
        "transport.isr",
        saved.isr,
        || "only its two lowest bits are defined".into(),
    )?;
    let queues = state.registers.queues.len();
    check_len("transport.queue_vectors", saved.queue_vectors.len(), queues)?;
    let vectors = state.pci.msix.entries().len();
    let exists = |vector: u16| vector == NO_VECTOR || usize::from(vector) < vectors;
    for &vector in &saved.queue_vectors {
        check(exists(vector), "transport.queue_vectors", vector, || {
            format!("there are {vectors} vectors")
        })?;
    }
    check(
        exists(saved.config_vector),
        "transport.config_vector",
        saved.config_vector,
        || format!("there are {vectors} vectors"),
    )
}

fn status_in_order(bits: u8) -> bool {
    let needs = |bit: u8, earlier: u8| bits & bit == 0 || bits & earlier == earlier;
    needs(status::DRIVER, status::ACKNOWLEDGE)
        && needs(status::FEATURES_OK, status::DRIVER)
        && needs(status::DRIVER_OK, status::FEATURES_OK)
}

fn check_queues(
    state: &State,
    saved: &VirtioTransportState,
) -> Result<Vec<QueueRegisters>, StateError> {
    let here = &state.registers.queues;
    check_len("transport.queues", saved.queues.len(), here.len())?;
    let event_idx = saved.negotiated_features & feature::RING_EVENT_IDX != 0;
    let set_up = saved.status & status::FEATURES_OK != 0;
    let mut queues = Vec::with_capacity(here.len());
    for (index, (saved, here)) in (0u16..).zip(saved.queues.iter().zip(here)) {
        check(
            saved.max_size == here.max_size,
            "transport.queues.max_size",
            saved.max_size,
            || format!("queue {index} has at most {} entries", here.max_size),
        )?;
        check(
            saved.event_idx_enabled == event_idx,
            "transport.queues.event_idx_enabled",
            saved.event_idx_enabled,
            || format!("the negotiated features require {event_idx}"),
        )?;
        let queue = QueueRegisters::from(*saved);
        if queue.enabled {
            check(set_up, "transport.queues.ready", true, || {
                "queues cannot be enabled before FEATURES_OK".into()
            })?;
            queue
                .build(event_idx, &state.memory)
                .map_err(|source| StateError::Queue {
                    queue: index,
                    source,
                })?;
        }
        queues.push(queue);
    }
    Ok(queues)
}
