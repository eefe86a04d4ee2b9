//! Builds the response to an operation from the history.

use crate::layout::Position;
use crate::outline::Keys;
use crate::plan::{Plan, branch};
use crate::range::{KEY_OVERHEAD, header, locate_before, range, range_before};
use crate::validate::operations;
use crate::view::{Budget, View};
use crate::{Error, Operation, Receipt, Response, pb};

/// Answers a valid operation that [is read-only](crate::is_read_only) from the newest state.
///
/// # Errors
/// A revision is compacted or in the future, or the budget is too small.
pub fn read(view: View<'_>, operation: &Operation, budget: &mut Budget) -> Result<Response, Error> {
    if let Operation::RequestRange(request) = operation {
        return range(view, request, None, budget).map(Response::ResponseRange);
    }

    // A transaction is rendered like a write that has added no revision.
    let revision = view.head().revision;
    let branches = Plan::new(view, operation, budget)?.branches;
    let receipt = Receipt { base: revision, revision, branches, ..Receipt::default() };
    render(Some(view), operation, &receipt, budget)
}

/// Returns whether [`render`] needs a view for an operation that has this receipt.
pub fn needs_history(operation: &Operation, receipt: &Receipt) -> bool {
    fn visit(operation: &Operation, branches: &mut std::slice::Iter<'_, bool>) -> bool {
        match operation {
            Operation::RequestRange(_) => true,
            Operation::RequestPut(put) => put.prev_kv,
            Operation::RequestDeleteRange(delete) => delete.prev_kv,
            Operation::RequestTxn(txn) => {
                let succeeded = branches.next() == Some(&true);
                operations(branch(txn, succeeded)).any(|operation| visit(operation, branches))
            }
        }
    }
    visit(operation, &mut receipt.branches.iter())
}

/// Returns the response to an executed operation. The view must include the receipt's block. Headers have only the
/// revision.
///
/// # Errors
/// [`Error::Compacted`] if the history is gone, or [`Error::ResponseTooLarge`] if the budget is too small. The
/// operation has taken effect all the same.
pub fn render(
    view: Option<View<'_>>,
    operation: &Operation,
    receipt: &Receipt,
    budget: &mut Budget,
) -> Result<Response, Error> {
    render_omitting(view, operation, receipt, None, budget)
}

/// Like [`render`]. With `omitted`, the response has no keys, and each of its ranges, puts and deletes adds an entry
/// there that tells where they are.
pub(crate) fn render_omitting(
    view: Option<View<'_>>,
    operation: &Operation,
    receipt: &Receipt,
    omitted: Option<&mut Vec<Keys>>,
    budget: &mut Budget,
) -> Result<Response, Error> {
    let mut renderer = Renderer {
        view,
        branches: receipt.branches.iter(),
        deleted: receipt.results.iter(),
        next: Position::after(receipt.base),
        omitted,
        budget,
    };
    let mut response = renderer.run(operation)?;
    *header_of(&mut response) = header(receipt.revision);
    Ok(response)
}

/// Returns the header of a response.
pub fn header_of(response: &mut Response) -> &mut Option<pb::ResponseHeader> {
    match response {
        Response::ResponseRange(response) => &mut response.header,
        Response::ResponsePut(response) => &mut response.header,
        Response::ResponseDeleteRange(response) => &mut response.header,
        Response::ResponseTxn(response) => &mut response.header,
    }
}

/// Retraces an operation.
struct Renderer<'a> {
    view: Option<View<'a>>,
    branches: std::slice::Iter<'a, bool>,
    deleted: std::slice::Iter<'a, i64>,
    /// The position of the operation's next event.
    next: Position,
    omitted: Option<&'a mut Vec<Keys>>,
    budget: &'a mut Budget,
}

impl Renderer<'_> {
    fn run(&mut self, operation: &Operation) -> Result<Response, Error> {
        Ok(match operation {
            Operation::RequestRange(request) => {
                // Without a revision of its own, a range sees the earlier writes of its transaction.
                let before = if request.revision > 0 { Position::after(request.revision) } else { self.next };
                Response::ResponseRange(pb::RangeResponse { header: self.header(), ..self.range(request, before)? })
            }
            Operation::RequestPut(put) => {
                let prev_kv = self.replaced(put.prev_kv, 1)?.pop();
                Response::ResponsePut(pb::PutResponse { header: self.header(), prev_kv })
            }
            Operation::RequestDeleteRange(delete) => {
                let deleted = self.deleted.next().copied().unwrap_or(0);
                let prev_kvs = self.replaced(delete.prev_kv, u32::try_from(deleted).unwrap_or(0))?;
                Response::ResponseDeleteRange(pb::DeleteRangeResponse { header: self.header(), deleted, prev_kvs })
            }
            Operation::RequestTxn(txn) => {
                let succeeded = self.branches.next() == Some(&true);
                let responses = operations(branch(txn, succeeded))
                    .map(|operation| self.run(operation).map(|response| pb::ResponseOp { response: Some(response) }));
                let responses = responses.collect::<Result<_, _>>()?;
                Response::ResponseTxn(pb::TxnResponse { header: header(0), succeeded, responses })
            }
        })
    }

    /// Returns a header with the revision so far.
    fn header(&self) -> Option<pb::ResponseHeader> {
        let has_written = self.next.index != 0;
        let revision = if has_written { self.next.revision } else { self.next.revision - 1 };
        header(revision)
    }

    fn range(&mut self, request: &pb::RangeRequest, before: Position) -> Result<pb::RangeResponse, Error> {
        let view = self.view.filter(|view| view.head().retained <= before).ok_or(Error::Compacted)?;
        let Some(omitted) = &mut self.omitted else { return range_before(view, request, before, None, self.budget) };
        let (response, positions) = locate_before(view, request, before, self.budget)?;

        // The outline needs only the parts of the request that select the fields of a key.
        let fields =
            pb::RangeRequest { keys_only: request.keys_only, sort_target: request.sort_target, ..Default::default() };
        omitted.push(Keys::Range { fields: Box::new(fields), before, positions });
        Ok(response)
    }

    /// Moves past the next events. If the caller wants them, returns the values that those events replaced.
    fn replaced(&mut self, is_wanted: bool, events: u32) -> Result<Vec<pb::KeyValue>, Error> {
        let first = self.next;
        self.next.index = first.index.saturating_add(events);
        if let Some(omitted) = &mut self.omitted {
            omitted.push(Keys::Replaced { first, events: if is_wanted { events } else { 0 } });
            return Ok(Vec::new());
        }
        if !is_wanted || events == 0 {
            return Ok(Vec::new());
        }

        let view = self.view.filter(|view| view.head().retained <= first).ok_or(Error::Compacted)?;
        let mut replaced = Vec::new();
        for event in view.events(first).take(events as usize) {
            self.budget.charge_entry()?;
            if let Some(kv) = view.replaced_by(&event) {
                self.budget.charge_bytes(KEY_OVERHEAD + kv.key.len() + kv.value.len())?;
                replaced.push(kv);
            }
        }
        Ok(replaced)
    }
}
