//! One row of the [table](super::table) of stage settings.

use std::borrow::Borrow;
use std::time::Duration;

use mosec_types::StageSpec;
use mosec_types::spec::EngineSpec;
use serde::Serialize;
use serde_json::{Value, json};

use super::StageDraft;
use crate::read::{Fields, FromNode, Reader};
use crate::schema::Key;

/// A key of a stage, and its place in the specification.
pub struct Setting {
    pub(super) key: Key,
    /// `worker`, `engine` or `image`, if the setting only applies to stages with this key. An image is also an engine.
    pub(super) requires: Option<&'static str>,
    pub(super) read: Box<Read>,
    show: fn(&StageSpec) -> Option<Shown>,
}

type Read = dyn Fn(&mut Reader, &Fields<'_>, &mut StageDraft) + Send + Sync;

/// Value of a setting. Each command has its own format for sizes and times.
#[derive(Debug, PartialEq)]
pub enum Shown {
    Size(u64),
    Time(Duration),
    Plain(Value),
}

/// Each method turns a key into a setting. `store` is only called if the stage has the key, with a valid value.
impl Key {
    pub(super) fn read<T: FromNode + 'static>(self, store: fn(&mut StageSpec, T)) -> Setting {
        self.read_into_draft(move |draft, value| store(&mut draft.spec, value))
    }

    /// Like [`Self::read`], but engines reject the key.
    pub(super) fn read_for_batches<T: FromNode + 'static>(self, store: fn(&mut StageSpec, T)) -> Setting {
        Setting {
            requires: Some("worker"),
            ..self.read(store)
        }
    }

    /// Like [`Self::read`], but workers reject the key.
    pub(super) fn read_for_engine<T: FromNode + 'static>(self, store: fn(&mut EngineSpec, T)) -> Setting {
        Setting {
            requires: Some("engine"),
            ..self.read_into_draft(move |draft, value| {
                if let Some(engine) = &mut draft.spec.engine {
                    store(engine, value);
                }
            })
        }
    }

    /// Like [`Self::read`], but only stages with an image accept the key.
    pub(super) fn read_for_image<T: FromNode + 'static>(self, store: fn(&mut StageSpec, T)) -> Setting {
        Setting {
            requires: Some("image"),
            ..self.read(store)
        }
    }

    /// For values whose meaning depends on other keys.
    pub(super) fn read_into_draft<T: FromNode>(
        self,
        store: impl Fn(&mut StageDraft, T) + Send + Sync + 'static,
    ) -> Setting {
        let name = self.name;
        Setting {
            read: Box::new(move |reader, fields, draft| {
                if let Some(value) = reader.optional(fields, name) {
                    store(draft, value);
                }
            }),
            ..self.read_first()
        }
    }

    /// For the keys from which [`StageDraft`] is created.
    pub(super) fn read_first(self) -> Setting {
        Setting {
            key: self,
            requires: None,
            read: Box::new(|_, _, _| {}),
            show: |_| None,
        }
    }
}

impl Setting {
    pub(crate) fn name(&self) -> &'static str {
        self.key.name
    }

    /// Sets the function that finds the value. If it returns `None`, the field with the key's name is used.
    pub(super) fn show(self, show: fn(&StageSpec) -> Option<Shown>) -> Self {
        Self { show, ..self }
    }
}

impl Borrow<str> for Setting {
    fn borrow(&self) -> &str {
        self.key.name
    }
}

/// Returns the key and the value of each of the `settings` that the stage has.
pub fn values(settings: &[Setting], stage: &StageSpec) -> Vec<(&'static str, Shown)> {
    let fields = json!(stage);
    let field = |key: &Key| {
        let value = fields.get(key.name)?;
        Some(match value.as_u64() {
            Some(bytes) if key.is_size() => Shown::Size(bytes),
            Some(millis) if key.is_time() => Shown::Time(Duration::from_millis(millis)),
            _ => Shown::Plain(value.clone()),
        })
    };
    let value = |Setting { key, show, .. }: &Setting| Some((key.name, show(stage).or_else(|| field(key))?));
    settings.iter().filter_map(value).collect()
}

impl Shown {
    pub(super) fn plain(value: impl Serialize) -> Self {
        Self::Plain(json!(value))
    }

    /// Returns `None` for zero.
    pub(super) fn size(bytes: u64) -> Option<Self> {
        (bytes > 0).then_some(Self::Size(bytes))
    }

    /// Converts parts to units, such as 50 hundredths to 0.5. `whole`: parts in a unit. Returns `None` for zero.
    pub(super) fn parts(parts: u32, whole: u32) -> Option<Self> {
        (parts > 0).then(|| match parts % whole {
            0 => Self::plain(parts / whole),
            _ => Self::plain(f64::from(parts) / f64::from(whole)),
        })
    }
}
