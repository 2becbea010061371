//! The settings of VMs.

use godwit_proto::api::{Guest, GuestSettings, Written};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::settings::Values;
use hyper::Method;
use serde_json::{Value, json};

use crate::{Call, Client, Document, Error};

/// The routes of releases before 0.3.0, and the settings of each.
const RELEASED_ROUTES: [(&str, &[&str]); 6] = [
    ("size", &["vcpus", "memory_bytes", "queues"]),
    ("hardware", &["hardware", "pc"]),
    ("agent", &["guest_agent"]),
    ("delete-protection", &["delete_protection"]),
    ("tuning", &["tuning"]),
    ("policy", &["labels", "failover", "standby"]),
];
/// How often to merge the labels again if the VM has changed meanwhile.
const MAX_TRIES: u32 = 32;

type Changed = Result<Document<Written<Value>>, Error>;

impl Client {
    /// Shows all settings of a VM, as of its next start.
    pub fn guest_settings(&self, guest: &str) -> Call<GuestSettings> {
        self.action::<Guest, _>(Method::GET, guest, "settings")
    }

    /// Changes any set of a VM's settings, or none. Accepts [`Call::force`].
    pub fn set_guest_settings(&self, guest: &str, request: &GuestSettings) -> Call<Written<Guest>> {
        self.action::<Guest, _>(Method::PATCH, guest, "settings")
            .json(request)
    }

    /// Sends [`Client::set_guest_settings`] and waits. A daemon before 0.3.0 gets one request for each of its routes.
    ///
    /// # Errors
    /// The change was rejected, or the daemon is too old for one of the settings.
    pub fn change_guest(&self, guest: &str, values: &Values, force: bool) -> Changed {
        let request = GuestSettings {
            revision: None,
            values: values.clone(),
        };
        let call = self.set_guest_settings(guest, &request).force(force);
        match call.parse_as().wait() {
            Err(error) if is_unknown_route(&error) => {
                self.change_by_released_routes(guest, values, force)
            }
            result => result,
        }
    }

    /// Checks that `values` are valid, and that [`Client::change_guest`] has a route for each of them.
    ///
    /// # Errors
    /// A value is invalid, the VM cannot be read, or the daemon is too old for one of the settings.
    pub fn check_guest_settings(&self, guest: &str, values: &Values) -> Result<(), Error> {
        values.check().map_err(Error::not_sent)?;
        match self.guest_settings(guest).wait() {
            Err(error) if is_unknown_route(&error) => for_released_routes(values).map(drop),
            result => result.map(drop),
        }
    }

    fn change_by_released_routes(&self, guest: &str, values: &Values, force: bool) -> Changed {
        values.check().map_err(Error::not_sent)?;
        let explicit = for_released_routes(values)?;
        let (values, mut routes) = (&explicit, RELEASED_ROUTES);
        // The minimum must not exceed the memory at any step.
        if let (Some(memory), Some(_)) = (
            values.get("memory_bytes"),
            values.get("hardware.min_memory_bytes"),
        ) {
            let vm: Guest = self.show(guest).wait()?;
            if memory.as_u64()
                < Some(
                    vm.pending
                        .map_or(vm.memory_bytes, |change| change.memory_bytes),
                )
            {
                routes.swap(0, 1);
            }
        }
        let (mut changed, mut applied) = (Err(too_old("no setting")), Vec::new());
        for (route, keys) in routes {
            let mut body = json!({});
            for (key, value) in values
                .0
                .iter()
                .filter(|(key, _)| keys.contains(&key.as_str()))
            {
                match (key.as_str(), value) {
                    ("hardware" | "tuning", Value::Object(fields)) => {
                        fields
                            .iter()
                            .for_each(|(key, value)| body[key] = value.clone());
                    }
                    ("guest_agent" | "delete_protection", _) => body["enabled"] = value.clone(),
                    _ => body[key] = value.clone(),
                }
            }
            if body != json!({}) {
                let sent = match route {
                    "policy" => self.change_policy(guest, &body),
                    _ => self
                        .put::<Guest, _>(guest, route, &body)
                        .force(force && route == "size")
                        .wait(),
                };
                changed = Ok(sent.map_err(|error| after_partial_change(error, &applied))?);
                applied.extend(keys.iter().filter(|key| values.0.contains_key(**key)));
            }
        }
        changed
    }

    /// The route replaces all labels.
    fn change_policy(&self, guest: &str, changes: &Value) -> Changed {
        let mut tries = 1;
        loop {
            let (vm, mut body): (Guest, _) = (self.show(guest).wait()?, Values::of(changes));
            if let Some(changed) = changes["labels"].as_object() {
                let mut labels = Values::of(&vm.labels).0;
                labels.extend(changed.clone());
                labels.retain(|_, value| !value.is_null());
                body.insert("labels", labels.into());
                body.insert("revision", vm.revision.into());
            }
            // Release 2aef8829 rejects the field.
            if changes["standby"] == false && vm.standby.is_none() {
                body.0.remove("standby");
            }
            match self.put::<Guest, _>(guest, "policy", &body.0).wait() {
                Err(error) if error.code() == ErrorCode::Conflict && tries < MAX_TRIES => {
                    tries += 1;
                }
                result => return result,
            }
        }
    }
}

fn is_unknown_route(error: &Error) -> bool {
    error.code() == ErrorCode::NotFound && error.message.starts_with("API path")
}

fn too_old(name: &str) -> Error {
    let text = format!("this node's version cannot change {name} of a VM");
    Error::not_sent(
        CodedError::new(ErrorCode::FeatureLevel, text)
            .with_fix("upgrade it with `godwit cluster upgrade`"),
    )
}

/// `values` with the default in place of each `null`, which means unchanged for these routes.
fn for_released_routes(values: &Values) -> Result<Values, Error> {
    let is_known = |key: &&String| {
        RELEASED_ROUTES
            .iter()
            .any(|(_, keys)| keys.contains(&key.as_str()))
    };
    if let Some(key) = values.0.keys().find(|key| !is_known(key)) {
        return Err(too_old(key));
    }
    let mut explicit = values.clone();
    for (setting, _) in values.of_vm().filter(|(_, value)| value.is_null()) {
        match setting.default_value() {
            Value::Null => return Err(too_old(setting.name)),
            default => explicit.insert(setting.name, default),
        }
    }
    Ok(explicit)
}

fn after_partial_change(error: Error, applied: &[&str]) -> Error {
    if applied.is_empty() {
        return error;
    }
    let text = format!(
        "this node's version changes settings in turn, and has changed only {}",
        applied.join(", ")
    );
    error.causing(text)
}

#[cfg(test)]
mod tests {
    use godwit_proto::api::Failure;

    use super::*;
    use crate::tests::{response, serve};

    #[test]
    fn a_setting_that_an_older_daemon_cannot_change_is_found_without_a_write() {
        let missing = CodedError::new(ErrorCode::NotFound, "API path not found");
        let missing = response(404, &json!(Failure::from(&missing)).to_string());
        let (client, server, _dir) = serve(vec![missing; 2]);
        let check = |values: Value| client.check_guest_settings("web", &Values::of(&values));
        check(json!({"vcpus": 2})).unwrap();
        let error = check(json!({"vcpus": 2, "description": "new"})).unwrap_err();
        assert_eq!(error.code(), ErrorCode::FeatureLevel);
        let heads = server.join().unwrap();
        assert!(heads.iter().all(|head| head.starts_with("GET ")));
    }
}
