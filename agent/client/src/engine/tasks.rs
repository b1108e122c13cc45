//! Examines a Swarm's tasks: their containers, and their logs.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::swarm::{items, text};
use super::{Engine, EngineError};
use crate::client::segment;

/// What a task's container has that its successor on the same node may lack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskContainer {
    /// The Swarm's id of the task.
    pub task_id: String,
    /// The id of the image that the container runs.
    pub image_id: String,
    /// The id of the image that now has the name from which the container was created.
    pub named_image_id: Option<String>,
    /// The mount points of the container's volumes.
    pub volumes: Vec<String>,
}

impl TaskContainer {
    /// Reads an item of the engine's list of containers, and assumes an unchanged image.
    fn read(container: &Value) -> Option<Self> {
        let volumes = items(&container["Mounts"]).filter(|mount| mount["Type"] == "volume");
        Some(Self {
            task_id: container["Labels"]["com.docker.swarm.task.id"].as_str()?.to_owned(),
            image_id: text(&container["ImageID"]),
            named_image_id: Some(text(&container["ImageID"])),
            volumes: volumes.map(|mount| text(&mount["Destination"])).collect(),
        })
    }
}

impl Engine {
    /// Lists the containers of the running tasks.
    pub async fn task_containers(&self) -> Result<Vec<TaskContainer>, EngineError> {
        let mut all = Vec::new();
        for listed in items(&self.read("/containers/json").await?) {
            let Some(mut task) = TaskContainer::read(listed) else { continue };
            // The list shows an image's id in place of a name that no longer selects the image.
            if listed["Image"] == task.image_id {
                let path = format!("/containers/{}/json", text(&listed["Id"]));
                let Some(container) = self.find::<Value>(&path).await? else { continue };
                let path =
                    format!("/images/{}/json", segment(&text(&container["Config"]["Image"])));
                task.named_image_id = self.find::<Value>(&path).await?.map(|it| text(&it["Id"]));
            }
            all.push(task);
        }
        Ok(all)
    }

    /// Returns the last lines that a task without a terminal has written to standard error.
    pub async fn task_errors(&self, task: &str, lines: usize) -> Result<String, EngineError> {
        let path = format!("/tasks/{}/logs?stderr=true&tail={lines}", segment(task));
        let log = self.collect(self.get(&path).await?).await?.into_body();
        let (mut rest, mut text) = (&log[..], Vec::new());
        // Each frame starts with its stream, three zeros and its length.
        while let Some((&[_, _, _, _, length @ ..], frames)) = rest.split_first_chunk::<8>()
            && let Some((frame, later)) =
                frames.split_at_checked(u32::from_be_bytes(length) as usize)
        {
            text.extend_from_slice(frame);
            rest = later;
        }
        Ok(String::from_utf8_lossy(&text).into_owned())
    }
}
