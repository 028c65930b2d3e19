//! Lets a command accept the names that its flags and variables had in earlier releases.
//!
//! The names are only added to the parser, so man pages and completions never contain them.

use clap::Command;

/// The earlier names of one flag.
#[derive(Debug, Clone, Copy)]
pub struct OldName {
    /// The subcommand with the flag, or `None` for the program itself.
    pub subcommand: Option<&'static str>,
    /// The current flag, without dashes.
    pub flag: &'static str,
    pub old_flag: &'static str,
    /// Only used if the current variable is not set.
    pub old_variable: Option<&'static str>,
}

impl OldName {
    pub const fn flag(old_flag: &'static str, flag: &'static str) -> Self {
        Self {
            subcommand: None,
            flag,
            old_flag,
            old_variable: None,
        }
    }

    pub const fn variable(mut self, old_variable: &'static str) -> Self {
        self.old_variable = Some(old_variable);
        self
    }

    pub const fn of(mut self, subcommand: &'static str) -> Self {
        self.subcommand = Some(subcommand);
        self
    }

    pub(crate) fn add_to(&self, command: Command) -> Command {
        match self.subcommand {
            Some(name) => command.mut_subcommands(|command| match command.get_name() == name {
                true => self.add_to_flag(command),
                false => command,
            }),
            None => self.add_to_flag(command),
        }
    }

    fn add_to_flag(&self, command: Command) -> Command {
        command.mut_args(|arg| {
            if arg.get_long() != Some(self.flag) {
                return arg;
            }
            let has_current = arg.get_env().is_some_and(|name| std::env::var_os(name).is_some());
            let arg = arg.alias(self.old_flag);
            match self.old_variable {
                Some(old) if !has_current && std::env::var_os(old).is_some() => arg.env(old),
                _ => arg,
            }
        })
    }
}
