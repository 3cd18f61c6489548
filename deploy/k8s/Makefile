# `make doall` creates a cluster of SIZE members and tries it out. `make reset` removes it.

SIZE ?= 3
COMPONENTS ?=
NAMESPACE ?= kvd
IMAGE ?=
KUBECTL = kubectl --namespace $(NAMESPACE)

export NAMESPACE IMAGE

.PHONY: doall create status session reset image

doall: create session status

create:
	./create-cluster.sh $(SIZE) $(COMPONENTS)

# A short version of the session in the tutorial that variants/document follows.
session:
	$(KUBECTL) exec etcd-0 --container etcd -- kvctl put message "Hello world"
	for pod in $$(seq 0 $$(($(SIZE) - 1))); do \
		$(KUBECTL) exec etcd-$$pod --container etcd -- kvctl get message || exit 1; \
	done

status:
	$(KUBECTL) get pods,pvc,services
	$(KUBECTL) exec etcd-0 --container etcd -- kvctl endpoint status --cluster --write-out=table

# Deletes the cluster and keeps its disks. DISKS=yes deletes them too, with all the data.
reset:
	./delete-cluster.sh
ifeq ($(DISKS),yes)
	$(KUBECTL) delete pvc --all
endif

# An image of your own, for IMAGE=…
image:
	docker build --file ../docker/Dockerfile --tag $(or $(IMAGE),kvd:local) ../..
