"""Loops that never call Anabranch: `python unchanged_loops.py LOOP`.

A loop fits a small network to four smooth functions. The variable `MACHINE` names the machine, whose notes go to the
folder `NOTES`. `QUIRKS` is a JSON object with whatever sets this machine apart.

A worker times its steps by the machine's simulated clock. By the real one, equal workers on busy cores get slices as
unequal as 4 and 28, so that every result would depend on the load.
"""

import copy
import itertools
import json
import os
import signal
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader, Dataset, IterableDataset

from anabranch.engines import step_clock
from anabranch.frontends.unchanged_loop import hooks, link
from anabranch.frontends.unchanged_loop.membership import arrivals

BATCH = 32
EXAMPLE_S = 0.0006
CLOSE_BATCHES = 4
YIELD_S = 0.5  # in each batch; far less than a hang


class Machine:
    def __init__(self):
        self.name = os.environ["MACHINE"]
        self.folder = Path(os.environ["NOTES"])
        self.quirks = json.loads(os.environ.get("QUIRKS", "{}"))
        self.batches = 0
        self.trained_s = 0.0

    def note(self, **fields):
        with (self.folder / f"{self.name}.notes").open("a") as file:
            file.write(json.dumps(fields) + "\n")

    def wait_for(self, *files):
        while not all((self.folder / file).exists() for file in files):
            time.sleep(0.01)

    def note_join(self, *_):
        """This follows each step. After its first, a worker in lockstep gets no batch without the others."""
        if any(loop._worker is not None for loop in hooks._loops):  # Otherwise Anabranch only tries an optimizer.
            (self.folder / f"{self.name}.joined").touch()

    def meet(self):
        (self.folder / f"{self.name}.joined").touch()
        self.wait_for(*(f"{other}.joined" for other in self.quirks.get("meets", "")))

    def train(self, numbers):
        """Some batch after the join waits until the machines in `meets` have joined too."""
        self.batches += 1
        if self.batches == self.quirks.get("meets_at", 3):
            self.meet()
        self.note(numbers=numbers.tolist())
        seconds = EXAMPLE_S * len(numbers) * self.quirks.get("slowness", 1)
        self.trained_s += seconds
        time.sleep(seconds)
        if self.batches == self.quirks.get("at"):
            self.misbehave(self.quirks["does"])
        if "yields_to" in self.quirks and self.batches > self.quirks["yields_after"]:
            self.yield_to(self.quirks["yields_to"])

    def yield_to(self, other):
        """Slow down while the other is behind. On busy cores, passing a batch takes about as long as training it."""
        notes = self.folder / f"{other}.notes"
        deadline = time.monotonic() + YIELD_S
        while notes.read_text().count('"rate"') < self.batches - CLOSE_BATCHES and time.monotonic() < deadline:
            time.sleep(0.01)

    def misbehave(self, how):
        if how == "hang":
            self.wait_for("wake")
        elif how == "exit":
            raise MemoryError
        else:
            self.note(pid=os.getpid())
            os.kill(os.getpid(), getattr(signal, how))


class Rows(Dataset):
    """Each example comes with a random number, as from an augmentation."""

    def __init__(self, count, seed=0):
        self.inputs = torch.randn(count, 16, generator=torch.Generator().manual_seed(100 + seed))
        self.labels = torch.tanh(self.inputs @ torch.randn(16, 4, generator=torch.Generator().manual_seed(7)) / 4)

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, number):
        return self.inputs[number], self.labels[number], number, torch.rand(())


def network(*more):
    return nn.Sequential(nn.Linear(16, 32), *more, nn.Tanh(), nn.Linear(32, 4))


class Criterion(nn.Module):
    """It takes the batch's time and notes its examples, neither of which a repeated batch does."""

    def forward(self, outputs, labels, numbers, reduction="mean"):
        machine.train(numbers)
        return nn.functional.mse_loss(outputs, labels, reduction=reduction)


criterion = Criterion()


def loss_of(model, batch, reduction="mean"):
    inputs, labels, numbers, _ = batch
    return criterion(model(inputs), labels, numbers, reduction)


def step(model, optimizer, batch):
    optimizer.zero_grad()
    loss_of(model, batch).backward()
    optimizer.step()
    machine.note(rate=optimizer.param_groups[0]["lr"])


def size_of(tensors):
    return sum(tensor.double().abs().sum().item() for tensor in tensors)


def evaluate(model, loader=None):
    model.eval()
    with torch.no_grad():
        batches = list(loader or DataLoader(Rows(256, seed=1), 64))
        error = sum(nn.functional.mse_loss(model(inputs), labels).item() for inputs, labels, *_ in batches)
        weights = size_of(model.parameters())
    model.train()
    machine.note(error=error / len(batches), weights=weights, evaluated=sum(len(batch[0]) for batch in batches))
    return error / len(batches)


def save(model):
    torch.save(model.state_dict(), machine.folder / f"{machine.name}.pt")


def usual(examples=960, **options):
    model = network()
    return model, torch.optim.Adam(model.parameters(), 1e-2), DataLoader(Rows(examples), BATCH, True, **options)


# --- loops that are divided ---


def epochs():
    """It has loader processes, a schedule, an average that reads `state_dict`, and evaluates on its training data."""
    model, optimizer, loader = usual(num_workers=1, multiprocessing_context="fork")
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    average = copy.deepcopy(model)
    for _ in range(4):
        for batch in loader:
            machine.note(drawn=batch[3].tolist())
            step(model, optimizer, batch)
            schedule.step()
            for old, new in zip(average.state_dict().values(), model.state_dict().values(), strict=True):
                old.lerp_(new, 0.1)
            last_seen = model[0].weight.sum().item()
        machine.note(last_seen=last_seen)
        evaluate(model, loader)
    save(model)
    torch.save(model, machine.folder / f"{machine.name}.whole.pt")
    evaluate(average)


def exported():
    """It ends within a pass, and neither evaluates nor saves. The first export is a copy, as one from a GPU is."""
    model, optimizer, loader = usual()
    for epoch in range(4):
        for batch in itertools.islice(loader, 17 if epoch == 3 else None):
            step(model, optimizer, batch)
    machine.note(exported=[model[0].weight.detach().clone().numpy().tolist(), model[2].weight.tolist()])


def push(epoch):
    """A push that is really made fails at once, because the Hub's client is offline."""
    import huggingface_hub
    from huggingface_hub.errors import OfflineModeIsEnabled

    huggingface_hub.constants.HF_HUB_OFFLINE = True
    try:
        commit = huggingface_hub.upload_file(repo_id="me/model", path_or_fileobj=b"x", path_in_repo="model.pt")
        assert commit.repo_url.repo_id == "me/model"
    except OfflineModeIsEnabled:
        machine.note(pushed=epoch)


def early_stopping():
    """It keeps its best model, or with `averages` its best moving average. It stops after two equal evaluations."""
    model = network(nn.BatchNorm1d(32))
    optimizer = torch.optim.Adam(model.parameters(), 1e-3)
    loader = DataLoader(Rows(640), BATCH, shuffle=True)
    judged = copy.deepcopy(model) if machine.quirks.get("averages") else model
    errors = []
    steps = itertools.count(1)
    for epoch in range(8):
        for batch in loader:
            step(model, optimizer, batch)
            if next(steps) in range(*machine.quirks.get("slow_steps", [0])):
                time.sleep(0.7)  # The host has time to give this worker its turns, and does not take it for hung.
            if judged is not model:
                for old, new in zip(judged.parameters(), model.parameters(), strict=True):
                    old.data.lerp_(new.data, 0.1)
        errors.append(evaluate(judged))
        if epoch <= machine.quirks.get("best_epoch", 1):
            save(judged)
        if machine.quirks.get("pushes"):
            push(epoch)
        if epoch and errors[-1] == errors[-2]:
            break
        if epoch == machine.quirks.get("waits_in_epoch"):
            machine.note(pid=os.getpid())
            machine.wait_for("wake")


def summed():
    """The odometer has a gradient of -1 for each example, so it shows how many the merged model has counted."""
    model = network()
    model.odometer = nn.Parameter(torch.zeros(()))
    optimizer = torch.optim.SGD(model.parameters(), 2e-4)
    for _ in range(3):
        for batch in DataLoader(Rows(960), BATCH, shuffle=True):
            optimizer.zero_grad()
            motion = model.odometer - model.odometer.detach()
            (loss_of(model, batch, "sum") - len(batch[0]) * motion).backward()
            optimizer.step()
    with torch.no_grad():
        machine.note(output=model(torch.ones(16)).tolist(), odometer=model.odometer.item())
    evaluate(model)


def accelerated():
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    model, optimizer, loader = accelerator.prepare(*usual(970))
    for _ in range(4):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(loss_of(model, batch))
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 0.1)
                optimizer.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                machine.meet()
    evaluate(model)


def two_networks():
    """The first network's graph lives on while the second steps, as in a GAN."""
    first, optimizer, loader = usual()
    second = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4))
    second_optimizer = torch.optim.Adam(second.parameters(), 1e-2)
    first.register_buffer("blur", torch.ones(4))  # That graph holds this buffer too.
    for inputs, labels, numbers, _ in itertools.chain(loader, loader, loader):
        machine.train(numbers)
        outputs = first(inputs) * first.blur
        second_optimizer.zero_grad()
        nn.functional.mse_loss(second(outputs.detach()), labels).backward()
        second_optimizer.step()
        optimizer.zero_grad()
        (nn.functional.mse_loss(outputs, labels) + nn.functional.mse_loss(second(outputs), labels)).backward()
        optimizer.step()
    evaluate(nn.Sequential(first, second))


def stages():
    """It unfreezes a layer, goes back to earlier weights, and then trains a new model on a new split."""
    model, optimizer, loader = usual(640)
    model[0].requires_grad_(False)
    model.marker = nn.Parameter(torch.zeros(1))  # No step changes it.
    optimizer.add_param_group({"params": [model.marker]})
    for epoch in range(3):
        for batch in loader:
            step(model, optimizer, batch)
        evaluate(model)
        if epoch == 0:
            model[0].requires_grad_(True)
            earlier = copy.deepcopy(model.state_dict())
        elif epoch == 1:
            model.load_state_dict(earlier | {"marker": torch.tensor([7.0])})
    machine.note(marker=model.marker.item())
    part, _ = torch.utils.data.random_split(Rows(960), [640, 320])
    model = network()
    optimizer = torch.optim.Adam(model.parameters(), 1e-2)
    for batch in DataLoader(part, BATCH, shuffle=True):
        step(model, optimizer, batch)
    evaluate(model)


def swapped_average():
    """No step changes the marker, which is far from 0 only in the average."""
    model, optimizer, loader = usual()
    model.marker = nn.Parameter(torch.zeros(1))
    optimizer.add_param_group({"params": [model.marker]})
    average = [parameter.detach().clone() for parameter in model.parameters()]
    average[0].fill_(7.0)
    for _ in range(3):
        for batch in loader:
            step(model, optimizer, batch)
            for old, new in zip(average, model.parameters(), strict=True):
                old.lerp_(new.detach(), 0.01)
        kept = [parameter.detach().clone() for parameter in model.parameters()]
        for parameter, values in zip(model.parameters(), average, strict=True):
            parameter.data.copy_(values)
        machine.note(averaged=size_of(average))
        evaluate(model)
        for parameter, values in zip(model.parameters(), kept, strict=True):
            parameter.data.copy_(values)
    evaluate(model)
    machine.note(marker=model.marker.item())


def average_in_a_state_dict():
    """Its backup of the weights is from before the merge, because each of its steps reads the state dict too."""
    model, optimizer, loader = usual()
    average = copy.deepcopy(model.state_dict())
    for epoch in range(3):
        for batch in itertools.islice(loader, 20 + epoch):
            step(model, optimizer, batch)
            for name, values in model.state_dict().items():
                average[name].lerp_(values, 0.1)
        backup = copy.deepcopy(model.state_dict())
        model.load_state_dict(average)
        evaluate(model)
        model.load_state_dict(backup)
    evaluate(model)


def ask_for_the_next_job_after(first):
    """Let the host answer that machine first. The script itself cannot wait, since the workers end a job together."""
    from anabranch.engines.selection import _HostInquiry

    ask = _HostInquiry.ask

    def ask_in_order(*arguments, **options):
        if machine.name != first:
            machine.wait_for(f"{first}.asked")
        answer = ask(*arguments, **options)
        (machine.folder / f"{machine.name}.asked").touch()
        return answer

    _HostInquiry.ask = ask_in_order


def goes_back_to_its_own_best():
    """No step changes the marker, which tells the epoch whose weights the script has gone back to."""
    model, optimizer, loader = usual()
    model.marker = nn.Parameter(torch.zeros(1))
    optimizer.add_param_group({"params": [model.marker]})
    kept = []
    for epoch in range(4):
        if epoch == 3:
            model.load_state_dict(kept[machine.quirks.get("best", 0)])
            ask_for_the_next_job_after("b")
        for batch in loader:
            step(model, optimizer, batch)
        kept.append(copy.deepcopy(model.state_dict()) | {"marker": torch.tensor([float(epoch)])})
    machine.note(marker=model.marker.item())


def large_regression():
    """Its matrix is quantized on the wire. Its targets lie near 1,013, which bfloat16 rounds to 1,012."""
    model = nn.Linear(300, 300)
    nn.init.zeros_(model.weight)
    nn.init.constant_(model.bias, 1013.0)
    optimizer = torch.optim.SGD(model.parameters(), 3.0)
    inputs = torch.randn(2000, 300) / 4
    rows = torch.utils.data.TensorDataset(inputs, 1013.25 + inputs / 4)
    for _ in range(2):
        for inputs, targets in DataLoader(rows, BATCH, shuffle=True):
            optimizer.zero_grad()
            nn.functional.mse_loss(model(inputs), targets).backward()
            optimizer.step()
    machine.note(own=size_of(model.parameters()))
    evaluate(model, DataLoader(rows, 500))
    machine.note(is_rounded=torch.equal(model.weight, model.weight.bfloat16().float()))
    machine.note(saved=size_of(model.state_dict().values()))


def partly_frozen():
    """Its wide matrix is quantized on the wire. The inputs that are always zero leave their columns as they are."""
    model = nn.Sequential(nn.ZeroPad1d((0, 16)), nn.Linear(32, 4096), nn.Tanh(), nn.Linear(4096, 4))
    optimizer = torch.optim.Adam(model.parameters(), 1e-3)
    first = model[1].weight[:, 16:].detach().clone()
    loader = DataLoader(Rows(960), BATCH, True)
    for _ in range(4):
        for batch in loader:
            step(model, optimizer, batch)
        evaluate(model)
    machine.note(is_unchanged=torch.equal(model[1].weight[:, 16:], first))


def cycled():
    model, optimizer, loader = usual()
    for batch in itertools.islice(itertools.cycle(loader), machine.quirks.get("steps", 90)):
        step(model, optimizer, batch)
    evaluate(model)


def zipped():
    model, optimizer, _ = usual()
    for (inputs, _, numbers, _), (_, labels, *_) in zip(
        DataLoader(Rows(3840), 32), DataLoader(Rows(3840), 32), strict=True
    ):
        step(model, optimizer, (inputs, labels, numbers, None))
    evaluate(model)


def compiled():
    """It also has a gradient scaler that skips its first steps, and a plateau scheduler on its own training loss."""
    model, optimizer, loader = usual()
    fast = torch.compile(model, backend="aot_eager")
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**24)
    schedule = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.8, patience=0, threshold=0.3)
    for _ in range(5):
        for batch in loader:
            optimizer.zero_grad()
            with torch.autocast("cpu", torch.float16):
                loss = loss_of(fast, batch)
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
        schedule.step(loss.item())
    with torch.inference_mode():
        evaluate(fast)


def long():
    model, optimizer, loader = usual()
    for _ in range(machine.quirks.get("epochs", 12)):
        for batch in loader:
            step(model, optimizer, batch)
            optimizer.param_groups[0]["lr"] *= machine.quirks.get("decay", 0.995)
    evaluate(model)


def saves_when_woken():
    model, optimizer, loader = usual()
    for batch in loader:
        step(model, optimizer, batch)
    machine.note(has_trained=True)
    machine.wait_for("wake")
    evaluate(model)
    save(model)


def catches_ctrl_c():
    try:
        long()
    except KeyboardInterrupt:
        machine.note(interrupted=True)


# --- loops whose whole batches are dealt out ---


class NotedRows(Rows):
    """Each example is a ready batch, whose loading is noted."""

    def __len__(self):
        return len(self.inputs) // BATCH

    def __getitem__(self, number):
        if torch.utils.data.get_worker_info() is not None:  # Joining reads examples too.
            machine.note(loaded=number)
        numbers = torch.arange(number * BATCH, (number + 1) * BATCH)
        return self.inputs[numbers], self.labels[numbers], numbers, torch.rand(())


def with_odometer():
    """The odometer moves by the rate for each batch's gradient, so it shows how many the merged model has counted."""
    model = network(nn.Dropout(0.05))
    model.odometer = nn.Parameter(torch.zeros(()))
    return model, torch.optim.SGD(model.parameters(), 0.05, momentum=0.5)


def odometer_loss(model, batch):
    return loss_of(model, batch) - 0.01 * (model.odometer - model.odometer.detach())


def evaluated_odometer():
    """It may wait after an evaluation with its first weights, as another script would evaluate its average."""
    model, optimizer = with_odometer()
    first = copy.deepcopy(model.state_dict())
    machine.note(pid=os.getpid())
    for epoch in range(6):
        for batch in DataLoader(Rows(1920), BATCH, shuffle=True):
            optimizer.zero_grad()
            odometer_loss(model, batch).backward()
            optimizer.step()
            machine.note(rate=optimizer.param_groups[0]["lr"])
        evaluate(model)
        if epoch == machine.quirks.get("waits_in_epoch"):
            backup = copy.deepcopy(model.state_dict())
            model.load_state_dict(first)
            machine.note(waits=True)
            machine.wait_for("wake")
            model.load_state_dict(backup)
        machine.note(odometer=model.odometer.item())


def ready_batches():
    """It has loader processes and a scaler, draws outside its modules, and reads its gradients."""
    model, optimizer = with_odometer()
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    loader = DataLoader(NotedRows(1920), batch_size=None, shuffle=True, num_workers=1, multiprocessing_context="fork")
    for _ in range(3):
        for batch in loader:
            optimizer.zero_grad()
            jitter = 0.01 * torch.randn(())
            loss = odometer_loss(model, batch) * (1 + jitter)
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            norm = sum(parameter.grad.norm().item() for parameter in model.parameters())
            machine.note(step=[loss.item(), jitter.item(), norm])
    evaluate(model)
    machine.note(odometer=model.odometer.item())


def looks_at_its_first_batch():
    """It does not train that one, so its first epoch resembles a loader that reads ahead."""
    model, optimizer = with_odometer()
    loader = DataLoader(NotedRows(1920), batch_size=None, shuffle=True)
    for epoch in range(3):
        batches = iter(loader)
        if epoch == 0:
            next(batches)
        for batch in batches:
            optimizer.zero_grad()
            odometer_loss(model, batch).backward()
            optimizer.step()
    evaluate(model)
    machine.note(odometer=model.odometer.item())


def drawn_batches():
    """Like nanoGPT, it has no loader, accumulates, and draws its next batch before the backward pass."""
    model, optimizer = with_odometer()
    rows = Rows(4000)

    def draw():
        numbers = torch.randint(len(rows), (BATCH,))
        return rows.inputs[numbers], rows.labels[numbers], numbers, None

    batch = draw()
    for _ in range(60):
        for _ in range(4):
            loss = odometer_loss(model, batch) / 4
            batch = draw()
            loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    with torch.no_grad():
        model(rows.inputs)
    machine.note(unannounced=size_of(model.parameters()))
    evaluate(model)
    machine.note(odometer=model.odometer.item())


class KeepsItsLoss(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = network()

    def forward(self, inputs, labels, numbers):
        outputs = self.layers(inputs)
        self.loss = criterion(outputs, labels, numbers)
        return outputs


def fetches_early():
    """Like llama2.c, it takes its next batch before the backward pass, and its loss from an attribute."""
    model = KeepsItsLoss()
    optimizer = torch.optim.Adam(model.parameters(), 1e-2)
    batches = iter(DataLoader(Rows(4000), BATCH))
    batch = next(batches)
    for _ in range(30):
        for _ in range(4):
            model(*batch[:3])
            loss = model.loss / 4
            batch = next(batches)
            loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    evaluate(model.layers)


def resumes():
    """Like nanoGPT, it has no loader, reads its data from a file, and resumes from its newest checkpoint."""
    inputs, labels = torch.load(machine.folder / machine.quirks.get("data", "first") / "rows.pt")
    model = network()
    optimizer = torch.optim.Adam(model.parameters(), 1e-2)
    checkpoint = machine.folder / f"{machine.name[0]}.resumed.pt"
    done = 0
    if machine.quirks.get("resumes"):
        weights, state, done = torch.load(checkpoint)
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)
    parts = machine.quirks.get("parts", 4)
    while done < 50:
        for part in range(parts):
            numbers = torch.arange(8) + 8 * (parts * done + part)
            (criterion(model(inputs[numbers]), labels[numbers], numbers) / parts).backward()
        optimizer.step()
        optimizer.zero_grad()
        done += 1
        if done % 10 == 0:
            torch.save((model.state_dict(), optimizer.state_dict(), done), checkpoint)
        if done == machine.quirks.get("ends_at"):
            raise MemoryError
        if done == machine.quirks.get("waits_at"):
            machine.wait_for("b2.joined")
    evaluate(model)


class RowStream(IterableDataset):
    def __iter__(self):
        rows = Rows(3840)
        return (rows[int(number)] for number in torch.randperm(len(rows)))


def streamed_with_a_penalty():
    """It accumulates two batches of a shuffled stream, and has a gradient penalty as a Wasserstein GAN does."""
    model, optimizer, _ = usual()
    for _ in range(2):
        machine.note(earlier_batches=machine.batches)
        for count, batch in enumerate(DataLoader(RowStream(), BATCH), 1):
            inputs = batch[0].clone().requires_grad_()
            [slope] = torch.autograd.grad(model(inputs).sum(), inputs, create_graph=True)
            ((loss_of(model, batch) + 1e-3 * slope.square().mean()) / 2).backward()
            if count % 2 == 0:
                optimizer.step()
                optimizer.zero_grad()
                machine.meet()
    evaluate(model)


def pruned():
    """From its tenth step on, it masks the weights that were then the smallest."""
    model, optimizer, _ = usual()
    weight = model[0].weight
    mask = torch.ones_like(weight)
    for number, batch in enumerate(itertools.chain(*[DataLoader(Rows(960), BATCH)] * 2), 1):
        step(model, optimizer, batch)
        if number == 10:
            mask = weight.abs() > weight.abs().median()
        weight.data.mul_(mask)
    evaluate(model)
    machine.note(zeros=int((weight == 0).sum()))


def with_rmsprop():
    model = network()
    optimizer = torch.optim.RMSprop(model.parameters(), 3e-3)
    for batch in DataLoader(Rows(1920), BATCH):
        step(model, optimizer, batch)
    evaluate(model)


def pruned_without_loader():
    """It draws its batches itself, and masks weights at random from its tenth step on."""
    model, optimizer, _ = usual()
    rows = Rows(960)
    weight = model[0].weight
    mask = torch.ones_like(weight)
    for number in range(1, 61):
        step(model, optimizer, rows[torch.randint(len(rows), (BATCH,))])
        if number == 10:
            mask = torch.randperm(weight.numel()).view_as(weight) % 2
        weight.data.mul_(mask)
    evaluate(model)
    machine.note(zeros=int((weight == 0).sum()))


def repeats_rollouts():
    """Like PPO, it ends the updates on each rollout once its outputs have moved far enough."""
    model, optimizer, _ = usual()
    rows = Rows(960)
    for _ in range(12):
        numbers = torch.randint(len(rows), (4 * BATCH,))
        with torch.no_grad():
            before = model(rows.inputs[numbers])
        for part in torch.cat([torch.randperm(len(numbers)) for _ in range(4)]).split(BATCH):
            optimizer.zero_grad()
            outputs = model(rows.inputs[numbers[part]])
            criterion(outputs, rows.labels[numbers[part]], numbers[part]).backward()
            optimizer.step()
            machine.note(rate=optimizer.param_groups[0]["lr"])
            if (outputs - before[part]).square().mean().item() > 0.004:
                break
    evaluate(model)


def stops_at_a_low_loss():
    """It accumulates two batches with dropout, and ends once their loss is low."""
    model = network(nn.Dropout(0.1))
    optimizer = torch.optim.Adam(model.parameters(), 3e-3)
    losses = []
    for batch in DataLoader(Rows(BATCH * 2000), BATCH):
        loss = loss_of(model, batch)
        losses.append(loss.item())
        loss.backward()
        if len(losses) % 2 == 0:
            optimizer.step()
            optimizer.zero_grad()
            if max(losses[-2:]) < 0.05:
                break
    machine.note(losses=losses[-2:])
    evaluate(model)


def sums_squared_gradients():
    """It measures the importance of its weights in a pass without steps, between two passes that train."""
    model, optimizer, loader = usual(examples=3200)
    importance = 0.0
    for trains in (True, False, True):
        for batch in loader:
            if trains:
                step(model, optimizer, batch)
                continue
            optimizer.zero_grad()
            loss_of(model, batch).backward()
            importance += float(model[0].weight.grad.square().sum() > 0)
    evaluate(model)
    machine.note(importance=importance)


def recurrent():
    """Its batches continue each other, and it notes the one that each state has come from."""
    model, optimizer, _ = usual()
    cell = nn.GRUCell(4, 4)
    optimizer.add_param_group({"params": cell.parameters()})
    state = torch.zeros(BATCH, 4)
    for inputs, labels, numbers, _ in itertools.chain(*[DataLoader(Rows(960), BATCH)] * 2):
        optimizer.zero_grad()
        outputs = model(inputs)
        state = cell(outputs, state.detach().clone())
        criterion(outputs + 0.1 * state, labels, numbers).backward()
        optimizer.step()
    evaluate(model)


def scores_its_training_rows():
    model, optimizer, loader = usual()
    for _ in range(3):
        for batch in loader:
            step(model, optimizer, batch)
    machine.note(scored=[model(batch[0]).mean().item() for batch in loader])
    evaluate(model)


# --- loops that cannot be ---


def skips_short_batches():
    model, optimizer, loader = usual()
    for _ in range(3):
        for batch in loader:
            if len(batch[0]) == BATCH:
                step(model, optimizer, batch)
    evaluate(model)


def warms_up_by_examples():
    model, optimizer, loader = usual()
    seen = 0
    for _ in range(3):
        for batch in loader:
            seen += len(batch[0])
            optimizer.param_groups[0]["lr"] = 1e-2 * min(1, seen / 2000)
            step(model, optimizer, batch)
    evaluate(model)


def own_optimizer():
    model, _, loader = usual()
    for batch in itertools.chain(loader, loader):
        model.zero_grad()
        loss_of(model, batch).backward()
        for parameter in model.parameters():
            parameter.data -= 0.1 * parameter.grad


def main():
    step_clock.time = SimpleNamespace(monotonic=lambda: machine.trained_s)
    end_step = step_clock.StepClock.end  # The simulated clock has none of the real waits that a worker deducts.
    step_clock.StepClock.end = lambda clock, size, excluded_s=0.0: end_step(clock, size)
    if machine.quirks.get("has_slow_link"):
        link.SLOW_PAUSE_S = 0.0
    arrivals.ARRIVAL_S = machine.quirks.get("arrival_s", arrivals.ARRIVAL_S)
    register_optimizer_step_post_hook(machine.note_join)
    torch.manual_seed(0)
    try:
        globals()[sys.argv[1]]()
    except MemoryError:
        return 1
    return 0


if __name__ == "__main__":
    machine = Machine()
    sys.exit(main())
