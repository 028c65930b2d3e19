//! Errors of commands: the message for the user, and the exit code.

use std::fmt;

use mosec_api::ControlError;
use tonic::Code;

use crate::terminal;

/// Exit codes for failures. The argument parser also uses 2 for usage errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    Failed = 1,
    Usage = 2,
    /// No control plane is known, or none responds. For `batch`, the server does not respond.
    Unreachable = 3,
    /// `plan --exit-code` has found changes.
    Changes = 4,
    /// `batch` has written all results, and some are errors.
    FailedLines = 5,
}

/// Error that is reported to the user.
#[derive(Debug)]
pub struct Failure {
    pub exit: Exit,
    error: anyhow::Error,
    hint: Option<String>,
    /// If set, the command exits with this code and prints no error.
    silent_code: Option<u8>,
}

const UNREACHABLE_HINT: &str = "check that it is running and that the identity belongs to its cluster";
/// Hint if a member has responded that it cannot handle the call.
const NO_LEADER_HINT: &str = "`mosectl cluster status` shows the members and the leader";

/// Error for a response that cannot be decoded.
pub const VERSION_MISMATCH: &str =
    "cannot decode the control plane's response: use the same version of mosectl";

pub type Result<T = (), E = Failure> = std::result::Result<T, E>;

impl Failure {
    pub fn new(exit: Exit, error: impl Into<anyhow::Error>) -> Self {
        Self {
            exit,
            error: error.into(),
            hint: None,
            silent_code: None,
        }
    }

    /// Creates a failure for a command that the user has interrupted. Nothing is printed.
    pub fn interrupted(code: u8) -> Self {
        let failure = Self::new(Exit::Failed, anyhow::anyhow!("interrupted"));
        Self {
            silent_code: Some(code),
            ..failure
        }
    }

    /// Creates the result of `plan --exit-code` for a plan with changes. Nothing is printed.
    pub fn changes() -> Self {
        Self {
            silent_code: Some(Exit::Changes as u8),
            ..Self::new(Exit::Changes, anyhow::anyhow!("the plan has changes"))
        }
    }

    /// Returns whether no control plane is known, or none responds.
    pub fn is_unreachable(&self) -> bool {
        self.exit == Exit::Unreachable
    }

    /// Returns the hint for a control plane that has not completed a call.
    fn unreachable_hint(&self) -> Option<&'static str> {
        match self.error.chain().find_map(|cause| cause.downcast_ref()) {
            Some(ControlError::Unavailable {
                is_out_of_date: true, ..
            }) => None,
            Some(ControlError::Unavailable {
                has_response: true, ..
            }) => Some(NO_LEADER_HINT),
            _ => Some(UNREACHABLE_HINT),
        }
    }

    pub fn usage(message: impl fmt::Display) -> Self {
        Self::new(Exit::Usage, anyhow::anyhow!("{message}"))
    }

    pub fn not_found(message: String) -> Self {
        let code = Code::NotFound;
        ControlError::Rejected { code, message }.into()
    }

    /// Returns the code with which the control plane has rejected a call.
    pub fn rejection(&self) -> Option<Code> {
        self.error.chain().find_map(|cause| match cause.downcast_ref() {
            Some(ControlError::Rejected { code, .. }) => Some(*code),
            _ => None,
        })
    }

    /// Adds a hint, unless there already is one, because the first hint is closer to the cause.
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint.get_or_insert_with(|| hint.into());
        self
    }

    /// Prints the error and returns the exit code.
    pub fn report(&self) -> u8 {
        if let Some(code) = self.silent_code {
            return code;
        }
        let (start, end) = if terminal::stderr_has_colours() {
            ("\x1b[1;31m", "\x1b[0m")
        } else {
            ("", "")
        };
        terminal::print_to_stderr(&format!("{start}error:{end} {self}\n"));
        self.exit as u8
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut last = terminal::sanitize(&self.error.to_string());
        write!(f, "{last}")?;
        for cause in self.error.chain().skip(1) {
            let text = terminal::sanitize(&cause.to_string());
            // Some libraries include the cause in their own message.
            if !last.contains(&text) {
                write!(f, "\n  because: {}", text.replace('\n', "\n  "))?;
                last = text;
            }
        }
        let default = self.unreachable_hint().filter(|_| self.exit == Exit::Unreachable);
        match self.hint.as_deref().or(default) {
            Some(hint) => write!(f, "\n  hint: {hint}"),
            None => Ok(()),
        }
    }
}

impl<E: Into<anyhow::Error>> From<E> for Failure {
    fn from(error: E) -> Self {
        let error = error.into();
        let unreachable = error
            .chain()
            .any(|cause| matches!(cause.downcast_ref(), Some(ControlError::Unavailable { .. })));
        let exit = if unreachable {
            Exit::Unreachable
        } else {
            Exit::Failed
        };
        Self::new(exit, error)
    }
}

/// Converts the error of a call. Adds `hint` if the call was rejected with one of `codes`.
pub fn call_failure(error: ControlError, codes: &[Code], hint: &str) -> Failure {
    let has_code = matches!(&error, ControlError::Rejected { code, .. } if codes.contains(code));
    let failure = Failure::from(error);
    if has_code { failure.hint(hint) } else { failure }
}

/// Converts the error of a call that members of earlier releases do not know.
pub fn new_call_failure(error: ControlError) -> Failure {
    let is_unknown =
        |code, message: &str| code == Code::Unimplemented || message.ends_with("does not know the call");
    match error {
        ControlError::Rejected { code, message } if is_unknown(code, &message) => Failure::from(
            anyhow::anyhow!("a member of the control plane is too old for this command"),
        )
        .hint("upgrade all members"),
        error => error.into(),
    }
}

/// Converts the error of a call about a pipeline. Adds `hint` if the operation is not possible now, or another hint if
/// the pipeline, stage or revision does not exist.
pub fn pipeline_call_failure(error: ControlError, hint: &str) -> Failure {
    match error {
        ControlError::Rejected {
            code: Code::NotFound, ..
        } => {
            Failure::from(error).hint("`mosectl status` lists the pipelines with their stages and revisions")
        }
        _ => call_failure(error, &[Code::FailedPrecondition], hint),
    }
}

/// Converts the error of a call that only names a pipeline.
pub fn hint_if_no_pipeline(error: ControlError) -> Failure {
    call_failure(error, &[Code::NotFound], "`mosectl status` lists the pipelines")
}

#[cfg(test)]
mod tests {
    use anyhow::Context as _;

    use super::*;

    #[test]
    fn the_message_contains_the_causes_and_the_first_hint() {
        let error = anyhow::anyhow!("no such file")
            .context("cannot read x")
            .context("cannot deploy");
        let failure = Failure::from(error).hint("look for it").hint("or not");
        let text = "cannot deploy\n  because: cannot read x\n  because: no such file\n  hint: look for it";
        assert_eq!(failure.to_string(), text);
        assert_eq!(failure.exit, Exit::Failed);
        assert_eq!(Failure::usage("what?").exit, Exit::Usage);
        assert_eq!(Failure::interrupted(130).report(), 130);
    }

    #[test]
    fn without_a_leader_the_hint_suggests_cluster_status() {
        let error = ControlError::Unavailable {
            endpoints: "a:1".into(),
            attempts: 2,
            reason: "a:1 responded: no leader is known".into(),
            is_out_of_date: false,
            has_response: true,
        };
        let text = Failure::from(error).to_string();
        assert!(
            text.contains("a:1 responded") && text.ends_with(NO_LEADER_HINT),
            "{text}"
        );
    }

    #[test]
    fn an_unreachable_control_plane_has_its_own_exit_code() {
        let unavailable = || ControlError::Unavailable {
            endpoints: "a:1".into(),
            attempts: 2,
            reason: "refused".into(),
            is_out_of_date: false,
            has_response: false,
        };
        let wrapped: anyhow::Result<()> = Err(unavailable()).context("cannot deploy");
        assert_eq!(Failure::from(unavailable()).exit, Exit::Unreachable);
        assert!(
            Failure::from(unavailable())
                .to_string()
                .ends_with(UNREACHABLE_HINT)
        );
        assert_eq!(Failure::from(wrapped.unwrap_err()).exit, Exit::Unreachable);
        let rejected = ControlError::Rejected {
            code: tonic::Code::NotFound,
            message: "no".into(),
        };
        let failure = pipeline_call_failure(rejected, "not this");
        assert_eq!(failure.exit, Exit::Failed);
        assert!(
            failure
                .to_string()
                .ends_with("hint: `mosectl status` lists the pipelines with their stages and revisions"),
            "{failure}"
        );
    }
}
