//! Pins the images of a new revision, so that all nodes and all later starts get the same ones (ADR 107).

use std::collections::HashMap;

use anyhow::anyhow;
use mosec_cli::failure::{Failure, Result};
use mosec_cli::terminal::{print_to_stderr, sanitize};
use mosec_provision::containers::registry::{
    Cause, Found, LocalImage, Logins, NotFound, Origin, find_digest,
};
use mosec_provision::secrets::own_variable;
use mosec_types::spec::{DEFAULT_REGISTRY, IMAGE_SECRET, ImageName};
use mosec_types::{PipelineSpec, SecretName, StageSpec};

use super::print_warnings;

const OR_DIGEST: &str = "or add @sha256:DIGEST to the name, for which mosectl needs no registry";

enum Pin {
    Registry(Found),
    LocalId(String),
}

/// Returns whether all stages have images. The nodes then need neither the files nor the packages of the project.
pub(crate) fn has_only_images(spec: &PipelineSpec) -> bool {
    spec.stages.iter().all(|stage| stage.image().is_some())
}

/// Removes the packages of a pipeline that [`has_only_images`]. `has_file`: whether a file lists requirements.
pub(super) fn ignore_packages(spec: &mut PipelineSpec, has_file: bool) {
    let source = &mut spec.source;
    let keys = [
        ("requirements", has_file || !source.requirements.is_empty()),
        ("conda", !source.conda.is_empty()),
        ("python", source.python.is_some()),
    ];
    for (key, _) in keys.into_iter().filter(|(_, is_set)| *is_set) {
        print_warnings(&[format!(
            "`{key}` has no effect on the nodes, because all stages have images: remove it, and install what they \
             need in the images"
        )]);
    }
    source.requirements.clear();
    source.conda.clear();
}

/// Makes a pipeline that [`has_only_images`] independent of this host, so that another checkout is no change.
pub(super) fn ignore_source(spec: &mut PipelineSpec) {
    spec.source.dir = "/".into();
    spec.source.python = None;
}

/// Sets the digest or the local ID of each image. Stages with the same name get the same one.
pub(super) async fn pin(spec: &mut PipelineSpec, python: &str) -> Result {
    let mut pins = HashMap::new();
    // A stage with a secret goes first, because the others may have no login for the same name.
    let mut stages = Vec::from_iter(&mut spec.stages);
    stages.sort_by_key(|stage| secret_of(stage).is_none());
    for stage in stages {
        let (at, secret) = (format!("stage {}", stage.name), secret_of(stage).cloned());
        let image = stage.engine.as_mut().and_then(|engine| engine.image.as_mut());
        let Some(image) = image.filter(|image| !image.is_pinned()) else {
            continue;
        };
        let name = &image.name;
        if !pins.contains_key(name) {
            pins.insert(name.clone(), find_pin(python, &at, name, secret.as_ref()).await?);
        }
        match &pins[name] {
            Pin::LocalId(id) => image.local_id.clone_from(id),
            Pin::Registry(Found { digest, login }) => {
                if let (Some(login), None) = (login, secret) {
                    print_warnings(&[format!(
                        "{at}: {name} needs a login, which mosectl has from {login}, but the nodes do not get it: \
                         store USER:PASSWORD with `mosectl secret set NAME`, and add `image_secret: NAME`"
                    )]);
                }
                image.digest.clone_from(digest);
            }
        }
    }
    Ok(())
}

fn secret_of(stage: &StageSpec) -> Option<&SecretName> {
    Some(&stage.secrets.get(IMAGE_SECRET)?.name)
}

/// Prints the pin that it finds. `at`: the stage.
async fn find_pin(python: &str, at: &str, name: &str, secret: Option<&SecretName>) -> Result<Pin> {
    let failure = |problem: &str| Failure::from(anyhow!("{at}: cannot pin {name}: {}", sanitize(problem)));
    let parts = ImageName::parse(name).map_err(failure)?;
    let local = match parts.registry {
        None | Some("localhost") => LocalImage::find(name).await,
        Some(_) => None,
    };
    let ask = async |name: &ImageName<'_>| {
        find_digest(python, name, Logins::OfHost(secret))
            .await
            .map_err(|problem| {
                failure(&problem).hint(format!(
                    "mosectl needs Python 3.11 or later for this: set MOSEC_PYTHON, {OR_DIGEST}"
                ))
            })
    };
    // A stranger may have an image with this name in the default registry.
    if let Some(image) = &local {
        let id = image.id();
        let by_id = ImageName {
            digest: Some(&id),
            ..parts.clone()
        };
        let reason = match image.origin() {
            Origin::ThisHost => Some("it was built on this host".into()),
            Origin::Unknown => ask(&by_id).await?.err().map(|reason| reason.problem),
            Origin::Registry => None,
        };
        if let Some(reason) = reason {
            return Ok(pin_locally(at, name, &id, &reason));
        }
    }
    let result = ask(&parts).await?;
    let reason = match result {
        Ok(found) => {
            print_to_stderr(&format!("pinned {name} to {}\n", found.digest));
            return Ok(Pin::Registry(found));
        }
        Err(reason) => reason,
    };
    match local {
        Some(image) => Ok(pin_locally(at, name, &image.id(), &reason.problem)),
        None => Err(failure(&reason.problem).hint(hint(&reason, &parts, secret))),
    }
}

fn pin_locally(at: &str, name: &str, id: &str, reason: &str) -> Pin {
    print_to_stderr(&format!("pinned {name} to the local image {id}\n"));
    print_warnings(&[format!(
        "{at}: only nodes that have the local image {name} can run it: for other nodes, push it to a registry ({reason})"
    )]);
    Pin::LocalId(id.into())
}

fn hint(reason: &NotFound, name: &ImageName, secret: Option<&SecretName>) -> String {
    let registry = name.registry.unwrap_or(DEFAULT_REGISTRY);
    let local = match name.registry {
        None => "neither Docker nor Podman has this image on this host: build it, or ",
        Some(_) => "",
    };
    let variable = secret.map(own_variable).map_or_else(String::new, |variable| {
        format!(", set {variable} to USER:PASSWORD, because mosectl cannot read secrets")
    });
    match reason.cause {
        Cause::Missing => format!("{local}check the name and the tag"),
        Cause::Refused => format!(
            "{local}check the name and the tag. If the image is private, run `docker login {registry}`{variable}, \
             {OR_DIGEST}"
        ),
        Cause::MalformedLogin => {
            format!("correct the variable, or remove it and run `docker login {registry}`")
        }
        Cause::Other => format!("{local}check that this host reaches {registry}, {OR_DIGEST}"),
    }
}
