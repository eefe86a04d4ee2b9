//! Builds the conditions of a status.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use lockstep_api::reason::Reason;

use crate::model::problem::Problem;

/// A builder for the conditions. A condition keeps its transition time unless its status changes.
pub struct List<'a> {
    previous: &'a [Condition],
    generation: Option<i64>,
    now: &'a Time,
    conditions: Vec<Condition>,
}

impl<'a> List<'a> {
    /// Starts an empty list that follows the `previous` conditions.
    pub fn new(previous: &'a [Condition], generation: Option<i64>, now: &'a Time) -> Self {
        List { previous, generation, now, conditions: vec![] }
    }

    /// Returns the conditions, in the order in which they were first set.
    pub fn finish(self) -> Vec<Condition> {
        self.conditions
    }

    /// Takes over a previous condition unchanged, if there is one.
    pub fn keep(&mut self, type_: &str) {
        if let Some(previous) = self.previous.iter().find(|condition| condition.type_ == type_) {
            self.conditions.push(previous.clone());
        }
    }

    /// Takes over a previous condition for which there is no evidence now. It stays false, but does not stay true.
    pub fn doubt(&mut self, type_: &str, reason: Reason, message: &str) {
        match self.previous.iter().find(|condition| condition.type_ == type_) {
            Some(previous) if previous.status != "False" => self.set(type_, "Unknown", reason, message),
            Some(_) | None => self.keep(type_),
        }
    }

    /// Sets a condition, replacing an earlier value of the same type.
    pub fn push(&mut self, type_: &str, holds: bool, reason: Reason, message: &str) {
        self.set(type_, if holds { "True" } else { "False" }, reason, message);
    }

    /// Sets a condition for which the operator has no evidence either way.
    pub fn push_unknown(&mut self, type_: &str, reason: Reason, message: &str) {
        self.set(type_, "Unknown", reason, message);
    }

    /// Returns the reason and the message of a condition, if its status is `holds`.
    pub fn cause(&self, type_: &str, holds: bool) -> Option<Problem> {
        let is_true = |condition: &Condition| condition.status == "True";
        let found = self.conditions.iter().find(|condition| condition.type_ == type_ && is_true(condition) == holds)?;
        Some(Problem { reason: Reason::named(&found.reason)?, message: found.message.clone() })
    }

    fn set(&mut self, type_: &str, status: &str, reason: Reason, message: &str) {
        let status = status.to_owned();
        let unchanged = self.previous.iter().find(|condition| condition.type_ == type_ && condition.status == status);
        let last_transition_time = match unchanged {
            Some(previous) => previous.last_transition_time.clone(),
            None => self.now.clone(),
        };
        let condition = Condition {
            type_: type_.to_owned(),
            last_transition_time,
            message: message.to_owned(),
            observed_generation: self.generation,
            reason: reason.to_string(),
            status,
        };
        match self.conditions.iter_mut().find(|existing| existing.type_ == type_) {
            Some(existing) => *existing = condition,
            None => self.conditions.push(condition),
        }
    }

    /// Appends a further cause to the message of a condition, and gives it a better `reason` if there is one.
    pub fn amend(&mut self, type_: &str, reason: Option<Reason>, cause: &str) {
        for condition in self.conditions.iter_mut().filter(|condition| condition.type_ == type_) {
            condition.message = format!("{}; {cause}", condition.message);
            if let Some(reason) = reason {
                condition.reason = reason.to_string();
            }
        }
    }

    /// Returns true if the status of a condition is true.
    pub fn holds(&self, type_: &str) -> bool {
        self.conditions.iter().any(|condition| condition.type_ == type_ && condition.status == "True")
    }

    /// Returns true if a condition has this reason.
    pub fn has_reason(&self, type_: &str, reason: Reason) -> bool {
        self.conditions.iter().any(|condition| condition.type_ == type_ && condition.reason == reason.as_str())
    }
}
