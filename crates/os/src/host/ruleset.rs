//! Finds out what the kernel's Landlock can do, and creates rulesets.

use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use landlock::{
    ABI, Access as _, AccessFs, BitFlags, CompatLevel, Compatible as _, PathBeneath, Ruleset,
    RulesetAttr as _, RulesetCreatedAttr as _, Scope,
};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};

use super::values::Access;
use crate::portable::is_portable;

/// The newest version of Landlock whose rights the rules consider. Older kernels enforce those that they know.
const VERSION: ABI = ABI::V9;

fn strict_ruleset() -> Ruleset {
    Ruleset::default().set_compatibility(CompatLevel::HardRequirement)
}

fn can_restrict(right: AccessFs) -> bool {
    strict_ruleset().handle_access(right).is_ok()
}

/// Returns whether the kernel can isolate pipelines. The first version of Landlock cannot, because it forbids all renames
/// between directories, which installers and downloads need.
pub fn can_isolate() -> bool {
    !is_portable() && can_restrict(AccessFs::Refer)
}

/// Returns whether a ruleset can keep a process from connecting to a Unix socket.
pub fn can_hide_sockets() -> bool {
    can_restrict(AccessFs::ResolveUnix)
}

/// Returns the actions that only a newer kernel prevents.
pub fn isolation_gaps() -> impl Iterator<Item = &'static str> {
    [
        (
            can_restrict(AccessFs::Truncate),
            "truncate files of the agent and of other pipelines (Linux 6.2 prevents this)",
        ),
        (
            strict_ruleset().scope(Scope::Signal).is_ok(),
            "signal other processes and use their abstract sockets (Linux 6.12 prevents this)",
        ),
        (
            can_hide_sockets(),
            "connect to the sockets of other pipelines' engines (Linux 7.1 prevents this)",
        ),
    ]
    .into_iter()
    .filter_map(|(is_prevented, gap)| (!is_prevented).then_some(gap))
}

/// Returns a ruleset that allows only `rules`. Paths that no longer exist or that contain a link are left out. Blocks.
pub fn create_ruleset(rules: &[(PathBuf, Access)]) -> io::Result<OwnedFd> {
    // Names stay visible, because programs list `/` and other parents of hidden paths.
    let handled = AccessFs::from_all(VERSION) & !(AccessFs::ReadDir | AccessFs::IoctlDev);
    let ruleset = Ruleset::default()
        .handle_access(handled)
        .and_then(|ruleset| ruleset.scope(Scope::Signal | Scope::AbstractUnixSocket))
        .and_then(Ruleset::create);
    let mut ruleset = ruleset.map_err(io::Error::other)?;
    let read = AccessFs::ReadFile | AccessFs::Execute | AccessFs::ResolveUnix;
    for (path, access) in rules {
        // Older kernels allow all connections.
        if *access == Access::Connect && !can_restrict(AccessFs::ResolveUnix) {
            continue;
        }
        let rights: BitFlags<_> = match access {
            Access::Connect => AccessFs::ResolveUnix.into(),
            Access::Read => read,
            Access::Change => read | AccessFs::WriteFile | AccessFs::Truncate,
            Access::Write => handled & !(AccessFs::MakeBlock | AccessFs::MakeChar),
        };
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        match rustix::fs::openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS) {
            Ok(file) => {
                ruleset = ruleset
                    .add_rule(PathBeneath::new(file, rights))
                    .map_err(io::Error::other)?
            }
            Err(error) => tracing::debug!(path = %path.display(), %error, "cannot allow a path for workers"),
        }
    }
    Option::from(ruleset).ok_or_else(|| io::Error::other("the kernel has no Landlock"))
}
