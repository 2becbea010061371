//! Compiles only while a program can construct each request of release 0.2.0 with a complete struct literal.
//!
//! A new field belongs in a successor (`proto/src/api/released.rs`). Programs construct `Configure` and `CreateGuest` from their
//! defaults, because these grow in every release.

macro_rules! released {
    ($($name:ident: $($field:ident)*;)*) => {
        $(const _: fn(&godwit_proto::api::$name) = |godwit_proto::api::$name { $($field: _),* }| {};)*
    };
}

released! {
    AuditQuery: since until actor project outcome limit;
    BackupId: backup;
    Boot: kernel initrd cmdline;
    BootBackup: backup pool expect timeout_seconds;
    CephAccess: conf keyring user;
    CloneGuest: name snapshot;
    Cordon: reason;
    CreateBackup: target full;
    CreateBackupSchedule: name target guests at days time_zone keep;
    CreateBackupTarget: name location endpoint region password access_key secret_key session_token;
    CreateIdentity: name credential certificate_sha256 oidc roles valid_seconds;
    CreateJoinToken: worker;
    CreateNetwork: name bridge subnet vlan;
    CreatePool: name kind path rbd_pool ceph;
    CreatePoolWithOptions: name kind path rbd_pool ceph size_bytes direct_io;
    CreateProject: name quota;
    CreateReceiver: name kind url token user password from to ca;
    CreateRule: name guests rule strength;
    CreateSecurityGroup: name guests rules;
    CreateSnapshot: name memory;
    CreateTemplate: name disk;
    CreateVolume: name pool node size_bytes image seed content_follows replicas;
    DiscardReplica: node;
    Hardware: hot_plug max_vcpus max_memory_bytes balloon min_memory_bytes watchdog uuid pc;
    Lease: duration_ms renew_ms;
    MigrateAndResize: target terms size;
    MigrateGuest: target terms;
    MoveVolume: pool;
    NewDisk: volume id read_only cdrom slot bus;
    NewNetworkCard: network id mac address anti_spoofing host_isolation slot interface_name;
    Overcommit: cpu_permille memory_permille;
    Pc: machine rtc tpm secure_boot hyperv;
    PullImage: source name checksum;
    ReadBackupFiles: backup path disk partition content;
    RecoverVolume: node force;
    RemoveDevice: id;
    RenameGuest: name;
    RepairBackups: password accept_loss;
    ReplaceLabels: labels revision;
    ReportRoll: driver report;
    RequestedMove: guest source target reason detail expected_gain_permille;
    ResizeVolume: size_bytes;
    RestoreBackup: backup name pool network node replicas isolated;
    RestoreRetainedCopy: name;
    Retention: last hourly daily weekly monthly yearly;
    Rollback: discard_changes start;
    Seed: hostname ssh_keys user_data password network_config provisioner;
    SetDeleteProtection: enabled;
    SetGuestAgent: enabled;
    SetNic: id anti_spoofing host_isolation revision;
    SetPolicy: labels failover standby revision;
    SetPool: size_bytes direct_io;
    SetReplicas: replicas;
    SetRoles: roles;
    SetSecurityGroup: guests rules revision;
    SetSize: vcpus memory_bytes queues revision;
    SetTargetCredentials: access_key secret_key session_token;
    StartDrain: plan parallel stopped_vms move_replicas stop_blocked_seconds terms;
    StartGuest: node;
    StartRebalance: moves;
    StartRestore: terms;
    StartRoll: upgrade batches driver commands timeout_seconds settle_seconds force stop_blocked_seconds;
    Tuning: pinned start_priority cpu_weight cpu_limit_permille disk_bytes_per_second disk_iops network_bytes_per_second;
    VerifyBackups: vm backup;
}
