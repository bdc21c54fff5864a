// The status page. Everything that members wrote (names, labels, reasons) goes through `text`, never into markup.

import { follow } from "./connection.js";
import "./control.js";
import { drawClosed, drawData, drawSettings } from "./counts.js";
import { followHistory } from "./curves.js";
import { drawHead } from "./head.js";
import { drawJob } from "./job.js";
import { enter, record, remember, rename } from "./known.js";
import { drawSlots, forgetSlots } from "./rounds.js";
import { drawFragments, drawLedger, drawMembers, drawServing } from "./tables.js";
import "./tabs.js";
import { drawEvents, readOlder } from "./tape.js";
import { drawTimeline } from "./timeline.js";

function begin(from) {
  if (enter(from)) forgetSlots();
}

follow({
  status(picture, from) {
    begin(from);
    remember(picture);
    drawHead(picture);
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
  tape(news, from) {
    begin(from);
    record(news);
    drawEvents();
  },
  names: rename,
});
followHistory();
readOlder();
