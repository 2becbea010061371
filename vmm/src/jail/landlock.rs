//! Landlock: limits a guest process's access to files and to other processes, in any namespace.

use std::io;

use landlock::{
    ABI, Access, AccessFs, AccessNet, PathBeneath, PathFd, Ruleset, RulesetAttr,
    RulesetCreatedAttr, RulesetError, RulesetStatus, Scope,
};

/// From here on the process can open only devices, and only to read and write them. It has no TCP unless allowed, and
/// cannot reach signals and abstract sockets of other processes. Older kernels enforce only a part of this.
pub(super) fn restrict(allows_tcp: bool) -> io::Result<()> {
    match rules(allows_tcp) {
        Ok(RulesetStatus::NotEnforced) => {
            let text = "Landlock is disabled or not supported by this kernel";
            Err(io::Error::new(io::ErrorKind::Unsupported, text))
        }
        Ok(_) => Ok(()),
        Err(error) => Err(io::Error::other(error)),
    }
}

fn rules(allows_tcp: bool) -> Result<RulesetStatus, RulesetError> {
    let latest = ABI::V6;
    let mut rules = Ruleset::default().handle_access(AccessFs::from_all(latest))?;
    if !allows_tcp {
        rules = rules.handle_access(AccessNet::from_all(latest))?;
    }
    let rules = rules.scope(Scope::from_all(latest))?.create()?;
    let use_device = AccessFs::ReadFile | AccessFs::WriteFile | AccessFs::IoctlDev;
    let rules = match PathFd::new("/dev") {
        Ok(devices) => rules.add_rule(PathBeneath::new(devices, use_device))?,
        Err(_) => rules,
    };
    Ok(rules.restrict_self()?.ruleset)
}
