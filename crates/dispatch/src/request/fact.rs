//! Hot path. Reads and writes the facts about a request that one process passes to another. Pure.
//!
//! A fact is a line `@name:value` among the [headers](mosec_link::Item::headers) of a request. No header of a client can have
//! such a name. `mosec/_facts.py` is the counterpart for workers, and no other file spells these names.

use std::fmt::Display;
use std::io::Write as _;
use std::str::FromStr;

/// A fact about a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fact {
    /// The HTTP method, unless it is `POST`.
    Method,
    /// The query of the URL, if it has one.
    Query,
    /// The path and the query of a call to an engine.
    Path,
    /// The name of the API key that the gateway has checked (ADR 88).
    KeyName,
    /// The hash of that name, by which queues order requests.
    Key,
    /// The ID of the job, or an empty value if only its order matters. Agents of release 0.3 read it only in the first line.
    Job,
    /// The job has failed before. The value says whether it is likely bad.
    Repeat,
    /// Asks the worker to append the exception to its error. Gateways of release 0.3 would pass that to the client.
    Exception,
    /// The index of the stage that makes this call.
    Caller,
    /// The caller's request has called the same stage before.
    FollowUp,
    /// The request has waited for the start of its pipeline.
    Held,
    /// Asks which replica responds. A value [pins](super::pin::Pin) the request to a replica.
    Replica,
    /// The only process that may get the request, and the [scope](super::pin::scope) of the route.
    Session,
    /// Asks whether an engine's status 500 means a crash. Agents of release 0.3 read it only in the first line.
    CheckCrash,
}

impl Fact {
    /// The line of [`Self::CheckCrash`], which needs no allocation.
    pub const CHECK_CRASH_LINE: &[u8] = b"@check-crash:\n";
    /// The HTTP header that replaces [`Self::Job`] in a tunnel. Gateways remove it from the requests of clients.
    pub const JOB_HEADER: &str = "mosec-job-id";
    /// The HTTP header that replaces [`Self::KeyName`] in a tunnel. Gateways pass on that of a client, unless they set it.
    pub const KEY_NAME_HEADER: &str = "mosec-key-name";

    #[inline]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Method => "@method",
            Self::Query => "@query",
            Self::Path => "@path",
            Self::KeyName => "@key-name",
            Self::Key => "@key",
            Self::Job => "@job",
            Self::Repeat => "@repeat",
            Self::Exception => "@exception",
            Self::Caller => "@caller",
            Self::FollowUp => "@follow-up",
            Self::Held => "@held",
            Self::Replica => "@replica",
            Self::Session => "@session",
            Self::CheckCrash => "@check-crash",
        }
    }

    /// Returns the name that a line has as an HTTP header. Only the names of facts change.
    pub fn header_name(line_name: &[u8]) -> &[u8] {
        if line_name == Self::Job.name().as_bytes() {
            Self::JOB_HEADER.as_bytes()
        } else if line_name == Self::KeyName.name().as_bytes() {
            Self::KEY_NAME_HEADER.as_bytes()
        } else {
            line_name
        }
    }

    /// Returns the value of the first line with this fact, wherever the line stands.
    #[inline]
    pub fn find(self, headers: &[u8]) -> Option<&[u8]> {
        let name = self.name().as_bytes();
        let mut lines = headers.split(|&byte| byte == b'\n');
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(b":"))
    }

    /// Like [`Self::find`], for a value that is text.
    pub fn find_text(self, headers: &[u8]) -> Option<&str> {
        str::from_utf8(self.find(headers)?).ok()
    }

    /// Like [`Self::find`], for a value that is a number.
    pub fn find_number<T: FromStr>(self, headers: &[u8]) -> Option<T> {
        self.find_text(headers)?.parse().ok()
    }

    #[inline]
    pub fn is_in(self, headers: &[u8]) -> bool {
        self.find(headers).is_some()
    }

    /// Returns false if the headers cannot have any fact. This is faster than a search for several.
    #[inline]
    pub fn may_be_in(headers: &[u8]) -> bool {
        headers.contains(&b'@')
    }

    /// Appends the line of this fact. The value must not contain a line feed.
    pub fn append(self, value: impl Display, headers: &mut Vec<u8>) {
        // Writing to a vector cannot fail.
        let _ = writeln!(headers, "{}:{value}", self.name());
    }

    /// Returns the line of this fact.
    pub fn line(self, value: impl Display) -> String {
        format!("{}:{value}\n", self.name())
    }

    /// Returns the number of bytes that [`Self::append`] adds.
    pub const fn line_length(self, value: &str) -> usize {
        self.name().len() + ":".len() + value.len() + "\n".len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lines as earlier releases write and read them.
    const LINES: [(Fact, &str, &str); 14] = [
        (Fact::Method, "GET", "@method:GET\n"),
        (Fact::Query, "a=b:c", "@query:a=b:c\n"),
        (Fact::Path, "/v1", "@path:/v1\n"),
        (Fact::KeyName, "app", "@key-name:app\n"),
        (Fact::Key, "7", "@key:7\n"),
        (Fact::Job, "job_1", "@job:job_1\n"),
        (Fact::Repeat, "", "@repeat:\n"),
        (Fact::Exception, "", "@exception:\n"),
        (Fact::Caller, "2", "@caller:2\n"),
        (Fact::FollowUp, "", "@follow-up:\n"),
        (Fact::Held, "", "@held:\n"),
        (Fact::Replica, "3 node", "@replica:3 node\n"),
        (Fact::Session, "7-0-2 app", "@session:7-0-2 app\n"),
        (Fact::CheckCrash, "", "@check-crash:\n"),
    ];

    #[test]
    fn facts_are_written_as_in_earlier_releases() {
        for (fact, value, line) in LINES {
            let mut headers = Vec::new();
            fact.append(value, &mut headers);
            assert_eq!(headers, line.as_bytes());
            assert_eq!(fact.line(value), line);
            assert_eq!(fact.line_length(value), line.len());
        }
        assert_eq!(Fact::CheckCrash.line("").as_bytes(), Fact::CHECK_CRASH_LINE);
    }

    #[test]
    fn a_fact_is_found_in_any_line_but_not_inside_one() {
        let all = String::from_iter(LINES.map(|(_, _, line)| line));
        for (fact, value, line) in LINES {
            assert_eq!(fact.find_text(all.as_bytes()), Some(value));
            let others = all.replace(line, &format!("from:{line}"));
            assert!(!fact.is_in(others.as_bytes()), "{fact:?}");
        }
    }
}
