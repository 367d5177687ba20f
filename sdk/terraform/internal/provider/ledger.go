package provider

import (
	"slices"
	"sync"
)

// fate is what a plan does with an existing object.
type fate int

const (
	// Terraform has read it, but has not planned an update for it. That is all that a provider sees of a tainted object.
	unplanned fate = iota
	kept
	// Its replacement has been checked.
	replaced
)

// ledger remembers what this run of Terraform has read and planned so far. A provider is asked about one object at a
// time, but whether a change will succeed also depends on the changes before it.
type ledger struct {
	mutex sync.Mutex
	// The names of the objects that the plan creates, by kind.
	created map[string][]string
	// The values that only one object can have, and that the plan takes from their holders, by attribute.
	released map[string][]any
	// By ID.
	existing map[string]ledgerEntry
}

type ledgerEntry struct {
	kind  string
	state object
	fate  fate
}

func newLedger() *ledger {
	return &ledger{created: map[string][]string{}, released: map[string][]any{}, existing: map[string]ledgerEntry{}}
}

func (l *ledger) recordCreation(kind string, name any) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if text, ok := name.(string); ok {
		l.created[kind] = append(l.created[kind], text)
	}
}

// willCreateAny reports whether the plan creates an object of this kind with one of these names.
func (l *ledger) willCreateAny(kind string, names []string) bool {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return slices.ContainsFunc(l.created[kind], func(name string) bool { return slices.Contains(names, name) })
}

// recordReleases notes the values that an object gives up. planned is nil if it is deleted.
func (l *ledger) recordReleases(state, planned object) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	for _, name := range conflictingAttributes {
		if state[name] != nil && state[name] != planned[name] {
			l.released[name] = append(l.released[name], state[name])
		}
	}
}

// willRelease reports whether the plan takes this value of an attribute from its holder.
func (l *ledger) willRelease(name string, wanted any) bool {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return slices.ContainsFunc(l.released[name], func(held any) bool { return isSameValue(name, held, wanted) })
}

func (l *ledger) record(kind string, state object, fate fate) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.existing[idOf(state)] = ledgerEntry{kind, state, fate}
}

// find returns the state of the object with this fate that has the same name as planned, or nil.
func (l *ledger) find(kind string, planned object, fate fate) object {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	for _, entry := range l.existing {
		hasSameName := planned["name"] != nil && entry.state["name"] == planned["name"]
		if entry.kind == kind && entry.fate == fate && hasSameName && hasSameParent(entry.state, planned) {
			return entry.state
		}
	}
	return nil
}
