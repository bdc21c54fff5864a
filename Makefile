# Development commands. Every target sets up what it needs; .ci/run calls the same ones.
PYTHON ?= python$(shell cat .python-version)
VENV   := .venv
BIN    := $(VENV)/bin
CORES  := $(shell getconf _NPROCESSORS_ONLN)
# Tests with processes wait for a part of their time. `make test` has only a few of them.
JOBS   ?= $(shell echo $$(($(CORES) + $(if $(filter test,$@),0,$(CORES) / 2))))
PYTEST = -q -n $(strip $(JOBS)) --maxprocesses 4 --dist loadscope --no-loadscope-reorder --max-worker-restart 4 --durations 20
SINCE  ?= HEAD
RUNS   ?= 10
KINDS  ?= order,shuffled,one-core,busy,stalls
INSTALL := $(BIN)/pip install --quiet --disable-pip-version-check -c constraints.txt
TOOLS  := $(VENV)/tools# a separate environment for uv and pip-audit
OLDEST := $(VENV)/oldest
INSTALL_OLDEST := $(TOOLS)/bin/uv pip install --quiet --python $(OLDEST)
PYTEST_OLDEST = $(OLDEST)/bin/python -m pytest $(PYTEST)
STAMP  := $(VENV)/.installed
DEMO   := $(VENV)/.installed-demo # without linters, tests' tools and transformers

# Every test starts processes: let them use cached bytecode.
export PYTHONDONTWRITEBYTECODE :=

# Add the programs that tests/support/tools.py installs, including the server that the tests use.
tools test test-slow test-release test-changed test-oldest cases flaky record-release: export PATH := $(PATH):$(CURDIR)/$(VENV)/programs/bin

.PHONY: help setup tools demo test test-slow test-release test-changed test-all test-oldest test-windows cases record-release audit flaky soak promises lint docs format bench bench-steps bench-data bench-full-size bench-planning bench-quality bench-peers simulate chaos serving-bench serving-confirm clean
.DEFAULT_GOAL := help

help:  ## list the targets
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | awk -F':.*## ' '{printf "  make %-15s %s\n", $$1, $$2}'

$(BIN)/python:
	$(PYTHON) -m venv $(VENV)

# pip would compile every module on one core. This uses all cores, and leaves rarely used modules to their first import.
# Like pip, it ignores the few files that are written for another version of Python.
$(STAMP): pyproject.toml constraints.txt | $(BIN)/python
	$(INSTALL) --no-compile -e '.[worker,test,lint]'
	$(BIN)/python -W ignore -m compileall -qq -j 0 -x 'site-packages/(.*/tests|transformers/models|databricks)/' $(VENV)/lib anabranch || true
	touch $(STAMP)

$(DEMO): pyproject.toml constraints.txt | $(BIN)/python
	test -e $(STAMP) || $(INSTALL) -e '.[worker]'
	touch $(DEMO)

setup: $(STAMP)  ## create .venv with the pinned dependencies

tools: $(STAMP)  ## install the programs that the quick and slow tests drive
	$(BIN)/python -m tests.support.tools --install --tier slow
	$(BIN)/python -c 'import anabranch.merge.kernels.compiled'  # Otherwise a test's processes all compile them at once.

demo: $(DEMO)  ## train with three unequal workers for two minutes
	$(BIN)/anabranch demo

test: $(STAMP)  ## quick tests: those without processes, and ten with a real server; needs no system package
	$(BIN)/python -m tests.support.tools --install
	$(BIN)/python -m pytest $(PYTEST) -m 'not slow and not soak'

test-slow: tools  ## the other tests that CI runs: real processes, faults, released data and the quick start
	$(BIN)/python -m pytest $(PYTEST) -m 'slow and not release and not soak'

# A skipped test would let a release pass unchecked.
test-release: export ANABRANCH_REQUIRE_TOOLS := 1
test-release: $(STAMP)  ## the tests that CI leaves out: deployments, old versions and the manual; must pass before the version rises
	$(BIN)/python -m tests.support.tools --install --tier release
	$(BIN)/python -m pytest $(PYTEST) -m 'release and not soak'

# Status 5 means that the chosen files have no slow test.
test-changed: $(STAMP)  ## the slow and release tests that concern the files changed since the commit SINCE (HEAD)
	$(BIN)/python -m tests.support.tools --install --tier all
	@files=$$($(BIN)/python -m scripts.changed_tests '$(SINCE)') && \
	  { test -z "$$files" || $(BIN)/python -m pytest $(PYTEST) -m 'slow and not soak' $$files || test $$? = 5; }

test-all: test test-slow test-release  ## quick, slow and release tests

# The trainers come second, because they need newer versions of a few of our dependencies, such as safetensors.
test-oldest: export TORCHINDUCTOR_COMPILE_THREADS := 1
test-oldest: $(TOOLS)/bin/uv  ## the core and every front end with the oldest dependencies that pyproject.toml allows
	rm -rf $(OLDEST) $(OLDEST).txt  # uv would keep its versions
	$(TOOLS)/bin/uv venv --quiet --no-project --python $(PYTHON) $(OLDEST)
	$(TOOLS)/bin/uv pip compile --quiet --python $(OLDEST) --no-header --resolution lowest-direct --extra worker \
	  -c tests/oldest/tools.txt -o $(OLDEST).txt pyproject.toml
	$(INSTALL_OLDEST) -r $(OLDEST).txt -r tests/oldest/tools.txt -e .
	$(OLDEST)/bin/python -c 'import anabranch.merge.kernels.compiled'  # Otherwise several tests compile them at once.
	$(PYTEST_OLDEST) -m '(smoke or not processes) and not release and not soak' @tests/oldest/core.txt
	$(INSTALL_OLDEST) -r tests/oldest/trainers.txt $$(grep -E '^(numpy|torch)==' $(OLDEST).txt)
	$(PYTEST_OLDEST) @tests/oldest/front_ends.txt

test-windows: export ANABRANCH_REQUIRE_TOOLS := 1
test-windows: $(STAMP)  ## a built wheel with Windows' Python and torch under Wine (needs Debian, root and micromamba)
	$(BIN)/python -m tests.support.tools --install --tier windows
	$(BIN)/python -m tests.support.wine
	$(BIN)/python -m pytest -q --durations 10 tests/wine

cases: $(STAMP)  ## run the scripts in the folders CASES, two at a time, and list the wrong ones
	$(BIN)/python -m scripts.cases $(CASES)

record-release: $(STAMP)  ## store a run folder that this release has written, as run format FORMAT
	$(BIN)/python -m tests.released.record '$(FORMAT)'

audit: $(TOOLS)/bin/uv  ## check the pinned dependencies for vulnerabilities (needs pypi.org)
	$(TOOLS)/bin/pip-audit --strict --disable-pip --no-deps -r constraints.txt

$(TOOLS)/bin/uv:
	$(PYTHON) -m venv $(TOOLS)
	$(TOOLS)/bin/pip install --quiet uv pip-audit

flaky: $(STAMP)  ## run the suite RUNS times (10): in order, shuffled, on one core, under load and with random stalls
	$(BIN)/python -m tests.support.tools --install --tier all
	$(BIN)/python -m tests.support.flaky --runs $(RUNS) --kinds $(KINDS) -- $(PYTEST)

soak: $(STAMP)  ## simulate a month of events in 10 to 15 minutes and report resource growth
	$(BIN)/python -m pytest -q -s -m soak -o faulthandler_timeout=0 tests/promises/test_month.py

promises: $(STAMP)  ## long fault tests (15 minutes); writes build/results, or ANABRANCH_RESULTS
	$(BIN)/python -m pytest -q -s -m soak -o faulthandler_timeout=0 --ignore tests/promises/test_month.py tests/promises tests/scripts

lint: $(STAMP)  ## ruff and strict type checking
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy -p anabranch -m scripts.cases -m scripts.changed_tests

bench: $(STAMP)  ## speed benchmarks; writes benchmarks/speed/README.md
	$(BIN)/python -m benchmarks

bench-steps: $(STAMP)  ## the time and the waits that `launch` adds to a step (7 minutes); writes benchmarks/speed/README.md
	$(BIN)/python -m tests.support.training.standin $(BIN)/python -m benchmarks.speed.step_cost

bench-data: $(STAMP)  ## what 2 GB in 100,000 files cost a first and a second launch on three machines (5 minutes, as root)
	$(BIN)/python -m benchmarks.speed.data_transfer

bench-full-size: $(STAMP)  ## jobs with real models' bytes under `launch --on`, beside DDP (DATA=folder; six hours, resumable, as root)
	$(BIN)/python -m benchmarks.full_size all --data '$(or $(DATA),data)' $(if $(FASHION_MNIST),--fashion-mnist '$(FASHION_MNIST)') --logs '$(or $(LOGS),runs/full-size)'

bench-planning: $(STAMP)  ## the planner on 200 simulated fleets (6 minutes); writes benchmarks/planning/README.md
	$(BIN)/python -m benchmarks.planning

bench-quality: $(STAMP)  ## model quality compared with one machine and FedAvg (DATA=folder; hours); writes docs/design/quality.md
	$(BIN)/python -m benchmarks.quality $(if $(DATA),--data '$(DATA)') $(if $(FASHION_MNIST),--fashion-mnist '$(FASHION_MNIST)')
	$(BIN)/python -m benchmarks.quality.loops
	$(BIN)/python -m benchmarks.quality.loops.long_runs
	$(BIN)/python -m benchmarks.quality.same_model $(if $(DATA),--data '$(DATA)')

chaos: $(STAMP)  ## a real fleet under kill -9 and SIGSTOP, compared with barriers (15 minutes); writes benchmarks/resilience/README.md
	$(BIN)/python -m benchmarks.resilience.chaos

simulate: $(STAMP)  ## goodput, bandwidth and uneven fleets compared with the paper; writes benchmarks/resilience/README.md
	$(BIN)/python -m benchmarks.resilience.goodput

serving-bench: $(STAMP)  ## compare serving policies (an hour, resumable; SHORT=1: 20 minutes)
	$(BIN)/python -m benchmarks.serving.policies $(if $(SHORT),--short)

serving-confirm: $(STAMP)  ## test workload-aware against random timing on 45 blocks (70 minutes, resumable)
	$(BIN)/python -m benchmarks.serving.confirmation

bench-peers: $(STAMP)  ## whole rounds compared with torchft's and hivemind's, each installed into .peers/ first; writes benchmarks/speed/README.md
	$(BIN)/python -m benchmarks.peers

docs: $(STAMP)  ## regenerate the API, command and metric references
	$(BIN)/python -m scripts.reference

format: $(STAMP)  ## apply ruff's fixes and formatting
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

clean:  ## remove the virtual environment and caches
	rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache *.egg-info
