//! The program as its users meet it: real processes, real guests.

#![allow(missing_docs, unreachable_pub, clippy::unwrap_used)]

mod bad_input;
mod bench;
mod ceph_images;
mod chaos;
mod cluster;
mod commands;
mod database;
mod demo;
mod examples;
mod foreground;
mod hostile_sources;
mod hostile_targets;
mod migrate;
mod migrate_busy;
mod migrate_disk_pages;
mod migrate_endpoints;
mod migrate_faults;
mod migrate_forecast;
mod migrate_limits;
mod migrate_local;
mod migrate_modes;
mod migrate_processors;
mod migrate_return;
mod migrate_tcp;
mod migrate_throttle;
mod moving;
mod not_running;
mod owned;
mod peer;
mod pid_namespace;
mod priority;
mod private;
mod protocol;
mod reach;
mod relay;
mod run_boot_source;
mod run_cdrom;
mod run_image;
mod support;
mod suspended;
mod takeover;
mod terminal;
