// Reconstructs the order of writes. etcd's validators normally read it from etcd's WAL.

package robustness

import (
	"fmt"
	"slices"

	"github.com/anishathalye/porcupine"

	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
)

// A write is a transaction or a lease revocation that a client has sent.
type write struct {
	request  model.EtcdRequest
	response model.MaybeEtcdResponse
	sentAt   int64
}

// A change is the events of one revision, as a watch of all keys has received them.
type change struct {
	events []model.WatchEvent
	seenAt int64
}

// reconstructLog returns requests that produce every revision in etcd's model.
//
// Acknowledged transactions are ordered by the revisions of their responses, independently of any watch.
// A remaining revision belongs to a lease revocation or an indeterminate write, which its events identify.
func reconstructLog(reports []report.ClientReport) ([]model.EtcdRequest, error) {
	var operations []porcupine.Operation
	for _, client := range reports {
		operations = append(operations, client.KeyValue...)
	}
	var log, compactions []model.EtcdRequest
	var indeterminate []write
	acknowledged := map[int64][]write{}
	for _, operation := range operations {
		w := write{operation.Input.(model.EtcdRequest), operation.Output.(model.MaybeEtcdResponse), operation.Call}
		switch failed := w.response.Error != ""; {
		case w.request.Type == model.LeaseGrant:
			log = append(log, w.request)
		case w.request.Type == model.Compact && failed:
			compactions = append(compactions, w.request)
		case w.request.Type != model.LeaseRevoke && (w.request.Type != model.Txn || w.request.IsRead()):
		case failed:
			indeterminate = append(indeterminate, w)
		default:
			acknowledged[w.response.Revision] = append(acknowledged[w.response.Revision], w)
		}
	}

	state := model.DeterministicModel(model.ModelKeys(operations)).Init().(model.EtcdState)
	for _, grant := range log {
		state, _ = state.Step(grant)
	}
	changes := observedChanges(reports)
	for last := report.OperationsMaxRevision(reports); state.Revision < last; {
		revision := state.Revision + 1
		var request model.EtcdRequest
		if i := find(state, acknowledged[revision], changes[revision].matchesAcknowledged); i >= 0 {
			request = acknowledged[revision][i].request
		} else if i := find(state, indeterminate, changes[revision].matches); i >= 0 {
			request = indeterminate[i].request
			indeterminate = slices.Delete(indeterminate, i, i+1)
		} else {
			return nil, fmt.Errorf("no request explains revision %d, with events %v", revision, changes[revision].events)
		}
		state, _ = state.Step(request)
		log = append(log, request)
	}
	// The validator discards a failed compaction that is not in the log. At the end, it stays indeterminate.
	return append(log, compactions...), nil
}

type matcher func(w write, before, after model.EtcdState, response model.MaybeEtcdResponse) bool

// find returns the index of a write that creates the next revision and matches, or -1. It prefers
// transactions, because the response to a revocation does not say whether it deleted a key.
func find(state model.EtcdState, writes []write, matches matcher) int {
	for _, kind := range []model.RequestType{model.Txn, model.LeaseRevoke} {
		for i, w := range writes {
			after, response := state.Step(w.request)
			if w.request.Type == kind && after.Revision > state.Revision && matches(w, state, after, response) {
				return i
			}
		}
	}
	return -1
}

// A revocation also has to match the events. If an indeterminate write has just detached the last
// key of its lease, it responds with the revision of that write.
func (c change) matchesAcknowledged(w write, before, after model.EtcdState, response model.MaybeEtcdResponse) bool {
	if w.request.Type == model.LeaseRevoke && len(c.events) > 0 && !c.matches(w, before, after, response) {
		return false
	}
	return model.Match(w.response, response)
}

func (c change) matches(w write, before, after model.EtcdState, _ model.MaybeEtcdResponse) bool {
	changed := 0
	for i, key := range after.Keys {
		value := after.KeyValues[i]
		isPut := value != nil && value.ModRevision == after.Revision
		isDeleted := value == nil && before.KeyValues[i] != nil
		if !isPut && !isDeleted {
			continue
		}
		changed++
		event := model.Event{Type: model.DeleteOperation, Key: key}
		if isPut {
			event = model.Event{Type: model.PutOperation, Key: key, Value: value.Value}
		}
		if !slices.ContainsFunc(c.events, func(seen model.WatchEvent) bool { return seen.Event == event }) {
			return false
		}
	}
	return changed == len(c.events) && w.sentAt < c.seenAt
}

// observedChanges returns the earliest observation of each revision.
func observedChanges(reports []report.ClientReport) map[int64]change {
	changes := map[int64]change{}
	for _, client := range reports {
		for _, watch := range client.Watch {
			if watch.Request.Key != "" {
				continue
			}
			for _, response := range watch.Responses {
				byRevision := map[int64][]model.WatchEvent{}
				for _, event := range response.Events {
					byRevision[event.Revision] = append(byRevision[event.Revision], event)
				}
				for revision, events := range byRevision {
					if known, ok := changes[revision]; !ok || response.Time.Nanoseconds() < known.seenAt {
						changes[revision] = change{events, response.Time.Nanoseconds()}
					}
				}
			}
		}
	}
	return changes
}
