// Finds how many clients per core of each member survive a rolling restart.

package main

import (
	"errors"
	"slices"
)

// Losses vary widely near the limit, so a load must survive this many runs.
const confirmingRuns = 3

// The loads to try, in clients per core. Finer steps would only measure noise.
var loads = []int{2500, 3500, 5000, 7000, 10000, 14000, 20000, 28000, 40000, 56000, 80000}

// search raises the load from start until a run loses a lease, and then lowers it until one survives every run.
func search(start int, survives func(clientsPerCore int) (bool, error)) error {
	step := slices.Index(loads, start)
	survivals := make([]int, len(loads))
	hasLost := false
	for survivals[step] < confirmingRuns {
		ok, err := survives(loads[step])
		if err != nil {
			return err
		}
		if ok {
			survivals[step]++
			if !hasLost && step+1 < len(loads) {
				step++
			}
			continue
		}
		if step == 0 {
			return errors.New("leases are lost even under the lowest load: check that the machine is idle")
		}
		hasLost = true
		step--
	}
	return nil
}
