# Everything a newcomer needs: `make demo`, `make test`. Each target installs what it needs.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
# Tests also wait, so three processes keep two cores busy. tests/support/ci/scheduling.py says which one runs what.
PROCESSES ?= 3
# More than two long tests at a time starve each other.
SLOW_PROCESSES ?= 2
# After a crash of a process, xdist would run its test again, and CI may not repeat a test of data.
PYTEST = $(BIN)/python -m pytest --numprocesses $(PROCESSES) --dist loadgroup --no-loadscope-reorder --max-worker-restart 0 $(if $(TIMES),--times="$(TIMES)")
SEEDS ?=
STEPS ?= 60
KIND = ddl
BATCH ?=
ROUNDS ?=
FIRST ?= 0
MUTATION ?=
MODEL ?=
BUS ?= embedded
MINUTES ?= 10
TARGETS ?=
ONLY ?=
SEED ?= 1
FAULTS_S ?= 0
SCENARIOS ?=
MATCH ?=
# Only the command line sets these, so that no variable of the environment leaves tests out.
SLOW := slow or long
AREA :=
NAME :=
FAILURES :=
TIMES :=
SIDES :=
CHECKOUT :=
IMAGE := yes
# Each file records that the packages of one lock file are installed.
DEMO_STAMP := $(VENV)/.installed-demo
TEST_STAMP := $(VENV)/.installed-test
STAMP := $(VENV)/.installed
# For every Python and platform at once.
LOCK := $(BIN)/uv pip compile --quiet --universal --python-version 3.14 --generate-hashes --no-annotate --custom-compile-command 'make lock' pyproject.toml --extra services --extra kubernetes
TEST_EXTRAS := --extra hsm --extra otel --extra protobuf --extra reload
UPGRADE ?= --upgrade
# The demo and the tests start many Python processes. Without cached bytecode, each would compile all that it imports.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help setup lock release demo test test-quick test-slow test-core test-workflows lint types imports bench screenshots simulate fuzz docs site clean

help: ## Show this list
	@grep -E '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 20

$(DEMO_STAMP): packaging/requirements.lock
$(TEST_STAMP): packaging/requirements-test.lock
$(STAMP): packaging/requirements-dev.lock
$(DEMO_STAMP) $(TEST_STAMP) $(STAMP): pyproject.toml
	@$(PYTHON) packaging/install.py $(VENV) $(filter %.lock,$^)
	@touch $@

setup: $(STAMP) ## Install Sixfold and all development tools into .venv

# The smaller locks have the versions of the largest, so the image has the packages that the tests ran with.
lock: $(TEST_STAMP) ## Upgrade the locked versions (UPGRADE= changes only what pyproject.toml requires)
	$(LOCK) $(TEST_EXTRAS) $(UPGRADE) --group dev --output-file packaging/requirements-dev.lock
	$(LOCK) $(TEST_EXTRAS) --upgrade --group test --constraint packaging/requirements-dev.lock --output-file packaging/requirements-test.lock
	$(LOCK) --upgrade --group build --constraint packaging/requirements-dev.lock --output-file packaging/requirements.lock

release: $(DEMO_STAMP) ## Build the wheel, the sdist, the SBOM and the image of the last commit into dist/ (IMAGE=no needs no docker or podman)
	@$(BIN)/python packaging/release.py dist --image=$(IMAGE)

demo: $(DEMO_STAMP) ## Show a function, a release, a deployment, a database failover and KMS at work (BUS=embedded, kafka or compose)
	@PYTHON=$(BIN)/python examples/demo.sh $(BUS)

test: lint imports ## Check style and layers, then check types while the quick tests run
	$(MAKE) --jobs 2 --no-print-directory types test-quick

test-quick: $(TEST_STAMP) ## Only the quick tests
	$(PYTEST) -m "not containers and not slow"

test-slow: $(STAMP) ## Run the slow and long tests of one area (AREA=mysql; see CONTRIBUTING.md), or of all
	$(PYTEST) --numprocesses $(SLOW_PROCESSES) -m "$(SLOW)" $(if $(AREA),--area=$(AREA)) $(if $(FAILURES),--repeat-failed="$(FAILURES)")

test-core: $(TEST_STAMP) ## Only the core: events, workflows, the bare wheel and the tutorial
	$(PYTEST) -m "(slow and core) or not (slow or core or kafka)" tests/project/release/test_core.py tests/system/test_tutorial.py \
	  tests/framework/events tests/framework/workflows tests/framework/declaration/test_handler_types.py tests/framework/machine/test_platform.py

test-workflows: $(TEST_STAMP) ## Only the quick tests of workflows, and their generated test (SEEDS=500)
	$(PYTEST) -m "not slow and not kafka" tests/framework/workflows
	$(BIN)/python -m tests.models --model workflows $(SEED_OPTIONS)

lint: $(TEST_STAMP) ## Check style and format
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

# At a low priority, mypy uses the CPU while the tests wait.
types: $(TEST_STAMP) ## Check types
	nice $(BIN)/mypy
	nice $(BIN)/mypy tests/framework/typing examples bench docs packaging

imports: $(TEST_STAMP) ## Check the import layers
	$(BIN)/lint-imports

# The benchmarks by NAME: a module with its options. bench/README.md says what each measures, and how long it takes.
bench. = bench
bench.runtime = bench.runtime
bench.runtime-soak = bench.runtime soak
bench.soak = bench.soak --minutes $(MINUTES) --seed $(SEED)
bench.day = bench.day --minutes $(MINUTES) --seed $(SEED)
bench.event-time = bench.event_time --bus $(BUS) --faults-s $(FAULTS_S) --only=$(ONLY)
bench.stateful = bench.stateful --only=$(ONLY) --sides=$(SIDES) $(if $(ROUNDS),--rounds $(ROUNDS)) $(if $(CHECKOUT),--checkout $(CHECKOUT))
bench.hot-keys = bench.hot_keys $(if $(CHECKOUT),--checkout $(CHECKOUT))
bench.sinks = bench.sinks --seed $(SEED)
bench.tenants = bench.tenants --only=$(ONLY)
bench.footprint = bench.footprint --only=$(ONLY) $(if $(CHECKOUT),--checkout $(CHECKOUT))
bench.workflows = bench.workflows --only=$(ONLY) $(if $(CHECKOUT),--checkout $(CHECKOUT))
bench.outbox = bench.outbox --only=$(ONLY)
bench.connect = bench.connect --only=$(ONLY) --seed $(SEED)
bench.serverless = bench.serverless
bench.kubernetes = bench.kubernetes --only=$(ONLY)
bench.repair = bench.repair --only=$(ONLY)
bench.zones = bench.zones
bench.kms = bench.kms
bench.volume = bench.volume
bench.deploy = bench.deploy
bench.size = bench.size $(ONLY)
bench.story = bench.story
bench.git = bench.git
bench.scale = bench.scale --only=$(ONLY) $(if $(CHECKOUT),--checkout $(CHECKOUT))
bench.mysql = bench.mysql --bus $(BUS) --only='$(ONLY)' $(if $(ROUNDS),--rounds $(ROUNDS))
BENCH_NAMES = $(sort $(patsubst bench.%,%,$(filter bench.%,$(.VARIABLES))))

bench: $(STAMP) ## Measure the log and the volume, or one subject (NAME=mysql, runtime, git, …; see bench/README.md)
	$(BIN)/python -m $(or $(bench.$(NAME)),$(error NAME=$(NAME): expected one of $(BENCH_NAMES)))

screenshots: $(STAMP) ## Regenerate the pictures of the dashboard in docs/images, by running its tests in Chromium
	SCREENSHOTS=docs/images $(BIN)/python -m pytest tests/framework/dashboard/test_browser.py tests/framework/dashboard/test_workflows.py tests/framework/dashboard/test_releases.py

# The simulations by MODEL: a module with its options. docs/internals/tests.md says what each checks.
SEED_OPTIONS = --first $(FIRST) $(if $(SEEDS),--seeds $(SEEDS)) $(if $(MUTATION),--mutation $(MUTATION))
MODELS := worker careless changes event_time failover grow rate repair workflows
$(foreach model,$(MODELS),$(eval simulate.$(model) = tests.models --model $(model) --bus $$(BUS) $$(SEED_OPTIONS)))
simulate.volume = tests.models.volume $(SEED_OPTIONS)
simulate.mysql = tests.models.mysql --kind $(KIND) $(if $(BATCH),--batch $(BATCH)) $(SEED_OPTIONS)
simulate.delivery = tests.models.delivery --steps $(STEPS) $(SEED_OPTIONS)
simulate.retries = tests.models.retries $(SCENARIOS) $(if $(MATCH),--log --match '$(MATCH)')
simulate.faults = tests.models.faults --bus $(BUS) --minutes $(MINUTES) --seed $(SEED)
MODEL_NAMES = $(sort $(patsubst simulate.%,%,$(filter simulate.%,$(.VARIABLES))))

simulate: $(TEST_STAMP) ## Run a simulation with seeded faults (MODEL=worker, volume, failover, … SEEDS=500 FIRST=0; see docs/internals/tests.md)
	$(BIN)/python -m $(or $(simulate.$(MODEL)),$(error MODEL=$(MODEL): expected one of $(MODEL_NAMES)))

fuzz: $(STAMP) ## Fuzz the parsers of untrusted input (MINUTES=10 of all together, TARGETS="policy jwt")
	$(BIN)/pip install --quiet --disable-pip-version-check --editable '.[fuzz]'
	$(BIN)/python -m tests.models.fuzz $(TARGETS) --minutes $(MINUTES)

docs: $(TEST_STAMP) ## Write the generated pages of docs/reference, functions/README.md and the record of the public API from the code
	$(BIN)/python -m docs.reference
	$(BIN)/python -m tests.project.release.public_api

site: $(STAMP) ## Build the documentation site into build/site; a broken link fails it
	$(BIN)/python -m docs.site

clean: ## Remove what the targets above created
	rm -rf $(VENV) .sixfold .kafka build dist .pytest_cache .mypy_cache .ruff_cache .fuzz .hypothesis .import_linter_cache
