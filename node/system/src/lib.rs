//! What the parts of the `godwit` program share: ids, text, addresses, and the operating system's sockets,
//! signals and waits.

pub mod address;
pub mod atomic_file;
pub mod ebpf;
pub mod emergency_space;
pub mod encoding;
pub mod extents;
pub mod firmware;
pub mod host_name;
pub mod interrupt;
pub mod kernel_clock;
pub mod log;
pub mod loop_device;
pub mod memory_policy;
pub mod open_files;
pub mod own_user;
pub mod packet_socket;
pub mod process_ids;
pub mod random;
pub mod shell;
pub mod signals;
pub mod socket;
pub mod udp;
pub mod unix_path;
pub mod version;
pub mod wait;
pub mod write_behind;
pub mod write_out;

pub use godwit_proto::size;
