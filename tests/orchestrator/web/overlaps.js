// Pairs of texts that a reader sees on top of each other. What scrolls out of its container is not seen.
() => {
  const seen = (node, { left, right, top, bottom }) => {
    for (let above = node.parentElement; above; above = above.parentElement) {
      const clips = getComputedStyle(above).overflow !== "visible";
      if (clips && above !== document.body && above !== document.documentElement) {
        const clip = above.getBoundingClientRect();
        [left, right] = [Math.max(left, clip.left), Math.min(right, clip.right)];
        [top, bottom] = [Math.max(top, clip.top), Math.min(bottom, clip.bottom)];
      }
    }
    return right - left > 1 && bottom - top > 1 ? { left, right, top, bottom } : null;
  };
  const boxes = [];
  const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) {
    const node = walker.currentNode;
    if (!node.data.trim() || node.parentElement.closest(".unseen, .banner")) continue;
    if (!node.parentElement.checkVisibility({ opacityProperty: true, visibilityProperty: true })) continue;
    const range = document.createRange();
    range.selectNodeContents(node);
    for (const rect of range.getClientRects()) {
      const box = seen(node, rect);
      if (box) boxes.push([node, box]);
    }
  }
  const found = [];
  boxes.forEach(([one, a], at) => boxes.slice(at + 1).forEach(([other, b]) => {
    const across = Math.min(a.right, b.right) - Math.max(a.left, b.left);
    const down = Math.min(a.bottom, b.bottom) - Math.max(a.top, b.top);
    if (one !== other && across > 1 && down > 3) found.push(`${one.data.trim()} / ${other.data.trim()}`);
  }));
  return found;
}
