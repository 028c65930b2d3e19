//! Parameters and rows.

use std::time::Duration;

use bytes::Bytes;

use crate::job::Status;

/// SQL with its parameters.
pub(super) type Statement = (String, Vec<SqlValue>);

/// A `BIGINT`, `TEXT` or `BYTEA`. PostgreSQL also needs the type of a NULL.
#[derive(Debug, Clone)]
pub(crate) enum SqlValue {
    Int(Option<i64>),
    Text(Option<String>),
    Bytes(Option<Bytes>),
}

impl SqlValue {
    pub(super) fn size(&self) -> u64 {
        match self {
            Self::Text(Some(text)) => text.len() as u64,
            Self::Bytes(Some(bytes)) => bytes.len() as u64,
            _ => 0,
        }
    }
}

macro_rules! params {
    ($($value:expr),* $(,)?) => { vec![$($crate::sql::SqlValue::from($value)),*] };
}
pub(crate) use params;

macro_rules! convert {
    ($variant:ident, $convert:expr, $($source:ty),+) => {$(
        impl From<Option<$source>> for SqlValue {
            fn from(value: Option<$source>) -> Self {
                Self::$variant(value.map($convert))
            }
        }

        impl From<$source> for SqlValue {
            fn from(value: $source) -> Self {
                Some(value).into()
            }
        }
    )+};
}

convert!(Int, i64::from, i64, u32, u16, bool);
convert!(Int, |n| i64::try_from(n).unwrap_or(i64::MAX), u64, usize);
convert!(Int, millis, Duration);
convert!(Text, String::from, &str, &String, String);
convert!(Text, |status| status.as_str().to_owned(), Status);
convert!(Bytes, Bytes::from, Bytes, Vec<u8>);

/// Returns at most 1,000 years, so that a time can be added.
pub(crate) fn millis(duration: Duration) -> i64 {
    duration.as_millis().min(1 << 45) as i64
}

/// Methods without `opt_` return zero or an empty value for NULL.
#[derive(Debug)]
pub(crate) struct Row(pub(super) Vec<SqlValue>);

impl Row {
    pub(crate) fn opt_int(&self, column: usize) -> Option<i64> {
        match self.0[column] {
            SqlValue::Int(number) => number,
            _ => None,
        }
    }

    pub(crate) fn opt_text(&self, column: usize) -> Option<String> {
        match &self.0[column] {
            SqlValue::Text(text) => text.clone(),
            _ => None,
        }
    }

    pub(crate) fn int(&self, column: usize) -> i64 {
        self.opt_int(column).unwrap_or(0)
    }

    pub(crate) fn count(&self, column: usize) -> u64 {
        u64::try_from(self.int(column)).unwrap_or(0)
    }

    pub(crate) fn text(&self, column: usize) -> String {
        self.opt_text(column).unwrap_or_default()
    }

    pub(crate) fn bytes(&self, column: usize) -> Bytes {
        match &self.0[column] {
            SqlValue::Bytes(Some(bytes)) => bytes.clone(),
            _ => Bytes::new(),
        }
    }
}
