//! What every command shares: the session, output, and common options.

pub(crate) mod allow_open;
pub(crate) mod args;
pub(crate) mod browser;
pub(crate) mod by_name;
pub(crate) mod confirm;
pub(crate) mod console;
pub(crate) mod current_project;
pub(crate) mod error;
pub(crate) mod find;
pub(crate) mod format;
pub(crate) mod host_command;
pub(crate) mod login;
pub(crate) mod output;
pub(crate) mod pc_args;
pub(crate) mod private;
pub(crate) mod processor;
pub(crate) mod resource;
pub(crate) mod seed_args;
pub(crate) mod session;
pub(crate) mod setting_args;
pub(crate) mod table;
pub(crate) mod terms;
pub(crate) mod text;
pub(crate) mod token;
pub(crate) mod waiting;
