// The status page. Everything that members wrote (names, labels, reasons) goes through `text`, never into markup.

import { follow } from "./connection.js";
import "./control.js";
import { drawClosed, drawData, drawSettings } from "./counts.js";
import { drawHistory, followHistory, nameCharts, restartHistory } from "./curves.js";
import { drawHead } from "./head.js";
import { drawJob } from "./job.js";
import { followJobs } from "./jobs.js";
import { enter, isOver, known, record, remember, rename } from "./known.js";
import { drawMachines } from "./machines.js";
import { drawSlots, forgetSlots } from "./rounds.js";
import { drawFragments, drawLedger, drawMembers, drawServing } from "./tables.js";
import "./tabs.js";
import { drawEvents, readOlder, restartEvents } from "./event_log.js";
import { drawTimeline } from "./timeline.js";
import { drawUnits } from "./units.js";

/** Each job of a host has its own synchronizer, whose first events may come before its first snapshot. */
function begin(from) {
  if (!enter(from)) return;
  forgetSlots();
  if (!known.status?.host) return;
  restartEvents();
  restartHistory();
}

/** Hide the previous job's figures until a snapshot has those of the next. */
function followHost({ host, members }) {
  const { classList } = document.documentElement;
  if (host && known.status?.host && host.job !== known.status.host.job) {
    classList.add("between-jobs");
    restartHistory();
  }
  if (members) classList.remove("between-jobs");
}

/** A host that is exiting no longer has the run's figures, so the page keeps their last values. */
function withLastFigures(picture) {
  const last = known.status;
  const isExiting = !picture.members && last?.members && picture.host?.job === last.host?.job && (isOver(last) || isOver(picture));
  return isExiting ? { ...last, host: picture.host } : picture;
}

follow({
  status(snapshot, from) {
    const picture = withLastFigures(snapshot);
    begin(from);
    followHost(picture);
    remember(picture);
    followJobs(picture, from);
    drawMachines(picture);
    drawUnits(picture.job);
    drawHead(picture);
    nameCharts();
    drawJob(picture);
    drawSlots(picture);
    drawTimeline(picture);
    drawFragments(picture);
    drawMembers(picture);
    drawServing(picture);
    drawLedger(picture);
    drawClosed(picture);
    drawData(picture);
    drawSettings(picture);
  },
  events(news, from) {
    begin(from);
    record(news);
    drawEvents();
  },
  names: rename,
  history: drawHistory,
});
followHistory();
readOlder();
