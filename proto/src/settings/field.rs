//! Converts the stored fields of a VM to and from the values of its settings.

use std::net::Ipv4Addr;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::api::{self, label_map};
use crate::cluster::{CpuChoice, FailoverPolicy, Labels, PortMapping, VolumeAttachment};
use crate::device::Queues;
use crate::firmware::Firmware;
use crate::guest::{DiskSpec, HugePages, Kernel};
use crate::id::GuestId;
use crate::pc::{MachineType, RtcBase};

/// The stored form of a setting.
pub(super) trait Field {
    /// Its value in documents.
    fn value(&self) -> Value;

    /// Takes a value that its kind allows, or `null` if it has no default. Otherwise says what the value must be.
    fn assign(&mut self, value: &Value) -> Result<(), String>;
}

/// A field that is stored as documents have it.
trait Plain: Serialize + DeserializeOwned + Default {}

impl Plain for bool {}
impl Plain for u32 {}
impl Plain for u64 {}
impl Plain for Option<u8> {}
impl Plain for Option<String> {}
impl Plain for MachineType {}
impl Plain for RtcBase {}

impl<T: Plain> Field for T {
    fn value(&self) -> Value {
        json!(self)
    }

    fn assign(&mut self, value: &Value) -> Result<(), String> {
        *self = read(value)?;
        Ok(())
    }
}

fn read<T: DeserializeOwned + Default>(value: &Value) -> Result<T, String> {
    let read = Option::<T>::deserialize(value).map_err(|error| format!("valid ({error})"));
    read.map(Option::unwrap_or_default)
}

/// Text in which an empty one means none.
fn text(value: &Value) -> Option<&str> {
    value.as_str().filter(|text| !text.is_empty())
}

impl Field for String {
    fn value(&self) -> Value {
        (!self.is_empty()).then_some(self.as_str()).into()
    }

    fn assign(&mut self, value: &Value) -> Result<(), String> {
        *self = read(value)?;
        Ok(())
    }
}

impl Field for HugePages {
    fn value(&self) -> Value {
        json!(api::HugePages::from(*self))
    }

    fn assign(&mut self, value: &Value) -> Result<(), String> {
        *self = read::<api::HugePages>(value)?.into();
        Ok(())
    }
}

impl Field for CpuChoice {
    fn value(&self) -> Value {
        json!(api::Cpu::from(*self))
    }

    fn assign(&mut self, value: &Value) -> Result<(), String> {
        *self = read::<api::Cpu>(value)?.into();
        Ok(())
    }
}

impl Field for FailoverPolicy {
    fn value(&self) -> Value {
        json!(api::Failover::from(*self))
    }

    fn assign(&mut self, value: &Value) -> Result<(), String> {
        *self = read::<api::Failover>(value)?.into();
        Ok(())
    }
}

impl Field for Queues {
    fn value(&self) -> Value {
        match *self {
            Self::Fixed(count) => count.into(),
            Self::PerVcpu => 0.into(),
        }
    }

    fn assign(&mut self, value: &Value) -> Result<(), String> {
        *self = Self::requested(read(value)?);
        Ok(())
    }
}

impl Field for Kernel {
    fn value(&self) -> Value {
        match self {
            Self::BuiltIn => Value::Null,
            Self::File(path) | Self::Firmware(path) | Self::CloudHv(path) | Self::Bios(path) => {
                path.as_str().into()
            }
        }
    }

    fn assign(&mut self, value: &Value) -> Result<(), String> {
        *self = text(value).map_or(Self::BuiltIn, |path| Self::File(path.into()));
        Ok(())
    }
}

impl Field for Option<Firmware> {
    fn value(&self) -> Value {
        self.as_ref().map(ToString::to_string).into()
    }

    fn assign(&mut self, value: &Value) -> Result<(), String> {
        *self = text(value).map(Firmware::from);
        Ok(())
    }
}

impl Field for Option<GuestId> {
    fn value(&self) -> Value {
        self.map(|uuid| uuid.to_string()).into()
    }

    fn assign(&mut self, value: &Value) -> Result<(), String> {
        let parsed = text(value).map(|uuid| uuid.to_ascii_lowercase().parse());
        let expected = "a UUID of the form 01234567-89ab-cdef-0123-456789abcdef";
        *self = parsed.transpose().map_err(|_| expected)?;
        Ok(())
    }
}

impl Field for Option<Ipv4Addr> {
    fn value(&self) -> Value {
        self.map(|address| address.to_string()).into()
    }

    fn assign(&mut self, value: &Value) -> Result<(), String> {
        let expected = "an IPv4 address without a prefix length, such as 192.0.2.50";
        *self = text(value)
            .map(str::parse)
            .transpose()
            .map_err(|_| expected)?;
        Ok(())
    }
}

impl Field for Vec<PortMapping> {
    fn value(&self) -> Value {
        Vec::from_iter(self.iter().map(ToString::to_string))
            .join(",")
            .value()
    }

    fn assign(&mut self, value: &Value) -> Result<(), String> {
        let parsed = PortMapping::parse_list(text(value).unwrap_or_default());
        *self = parsed.map_err(|error| format!("a list of ports, but {error}"))?;
        Ok(())
    }
}

impl Field for Labels {
    fn value(&self) -> Value {
        json!(label_map(self))
    }

    fn assign(&mut self, value: &Value) -> Result<(), String> {
        let mut labels = label_map(self);
        if value.is_null() {
            labels.clear();
        }
        for (key, new) in value.as_object().into_iter().flatten() {
            match new.as_str() {
                Some(text) => labels.insert(key.clone(), text.into()),
                None => labels.remove(key),
            };
        }
        *self = api::labels(&labels);
        Ok(())
    }
}

/// The order of the disks is the boot order.
impl Field for Vec<VolumeAttachment> {
    fn value(&self) -> Value {
        order(self.iter().map(|disk| disk.id.as_str()))
    }

    fn assign(&mut self, value: &Value) -> Result<(), String> {
        let now = self.value();
        let known = text(&now).unwrap_or("none");
        let first = Vec::from_iter(text(value).iter().flat_map(|ids| ids.split(',')));
        let is_disk = |id: &&str| text(&now).is_some() && known.split(',').any(|one| one == *id);
        if !first.iter().all(is_disk) {
            return Err(format!("IDs of the VM's disks, which are {known}"));
        }
        // Nothing else about the disks changes unless their order does.
        let rank = |id: &str| {
            first
                .iter()
                .position(|one| *one == id)
                .unwrap_or(usize::MAX)
        };
        if !known.split(',').map(rank).is_sorted() {
            self.sort_by_key(|disk| rank(&disk.id));
        }
        Ok(())
    }
}

/// The value of [`Kind::Order`](super::Kind::Order) for disks with these IDs.
pub(super) fn order<'a>(ids: impl Iterator<Item = &'a str>) -> Value {
    let visible = ids.filter(|id| DiskSpec::device_state(id).is_none());
    Vec::from_iter(visible).join(",").value()
}
