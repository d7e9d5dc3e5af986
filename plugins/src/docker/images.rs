//! Remembers the labels of images, so that a container's own labels can be distinguished from them after the image is gone.
//!
//! With the containerd image store, a build drops the image that had the tag, even one that containers use. So an
//! image is read when a container is created from it, and forgotten when no container has it any more.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use serde_json::Value;

use super::dockerd::{BACKGROUND_TIMEOUT, ImageLabels, bad, pairs, read};
use super::driver::DockerDriver;
use super::store::is_id;

impl DockerDriver {
    /// The labels of an image, by its id; `None` if it was gone before the plugin saw it.
    pub(super) fn image_labels(&self, image: &str, timeout: Duration) -> io::Result<Option<ImageLabels>> {
        let Some(key) = key(image) else { return Ok(None) };
        if let Some(known) = self.state.lock().images.get(&key) {
            return Ok(Some(known.clone()));
        }
        let labels = read_image(&self.dockerd.get(&format!("/images/{image}/json"), timeout)?)?;
        if let Some(labels) = &labels
            && let Err(error) = self.state.lock().images.put(&key, labels.clone())
        {
            eprintln!("the labels of image {image} are not saved: {error}");
        }
        Ok(labels)
    }

    /// Remembers the image of a new container.
    pub(super) fn remember_image_of(&self, container: &str) -> io::Result<()> {
        // {"id":["ID"]}
        let images = self.images_of(&format!("&filters=%7B%22id%22%3A%5B%22{container}%22%5D%7D"))?;
        images.iter().try_for_each(|image| self.image_labels(image, BACKGROUND_TIMEOUT).map(drop))
    }

    /// Remembers the images of all containers, and forgets the others.
    pub(super) fn remember_images(&self) -> io::Result<()> {
        // Read first: an image that is saved after the answer is not in it.
        let known: Vec<String> = self.state.lock().images.iter().map(|(key, _)| key.clone()).collect();
        let images = self.images_of("")?;
        images.iter().try_for_each(|image| self.image_labels(image, BACKGROUND_TIMEOUT).map(drop))?;
        let used: BTreeSet<String> = images.iter().filter_map(|image| key(image)).collect();
        known.iter().filter(|key| !used.contains(*key)).try_for_each(|key| self.state.lock().images.remove(key))
    }

    fn images_of(&self, filter: &str) -> io::Result<BTreeSet<String>> {
        let list = read(&self.dockerd.get(&format!("/containers/json?all=1{filter}"), BACKGROUND_TIMEOUT)?)?;
        let list = list.as_ref().and_then(Value::as_array).ok_or_else(|| bad("no list"))?;
        Ok(list.iter().filter_map(|one| one["ImageID"].as_str()).map(str::to_owned).collect())
    }
}

/// The name of an image's file, if the text is an image's id.
fn key(image: &str) -> Option<String> {
    Some(image.replace(':', "-")).filter(|key| is_id(key))
}

/// The labels in an answer about an image, or `None` if the image no longer exists.
pub(super) fn read_image(answer: &[u8]) -> io::Result<Option<ImageLabels>> {
    Ok(read(answer)?.map(|body| pairs(&body["Config"]["Labels"])))
}
