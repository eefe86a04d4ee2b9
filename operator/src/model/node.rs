//! What the operator knows about the node of a replica.

use std::collections::BTreeMap;

/// The label that holds a node's zone.
pub const ZONE: &str = "topology.kubernetes.io/zone";

/// Nodes by name.
pub type Nodes = BTreeMap<String, Node>;

/// The result of reading a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Node {
    /// The node exists. A drain starts by cordoning it.
    Found { zone: Option<String>, is_cordoned: bool },
    /// The operator may not read nodes.
    Forbidden,
    /// The read failed, or the node is gone.
    Unknown,
}

impl Node {
    /// Returns the zone, if the node was found and has one.
    pub fn zone(&self) -> Option<&str> {
        match self {
            Node::Found { zone, .. } => zone.as_deref(),
            Node::Forbidden | Node::Unknown => None,
        }
    }
}
