//! Events, notifications, `godwit top` and the dashboard.

pub(super) mod event;
pub(super) mod notify;
pub(super) mod top;
pub(super) mod ui;
