// Reads the drawn map: the boxes within each frame, and the names that stick out of their box or frame.

const boundsOf = (element, part) => element.querySelector(part).getBoundingClientRect();
const isWithin = (inner, outer) =>
  inner.left >= outer.left && inner.right <= outer.right && inner.top >= outer.top && inner.bottom <= outer.bottom;
const nameOf = (element) => element.querySelector('.name').textContent;

const frames = [...document.querySelectorAll('#map .frame')].map((frame) => {
  const boxes = [...frame.parentNode.querySelectorAll('.box')];
  const framed = boxes.filter((box) => isWithin(boundsOf(box, 'rect'), boundsOf(frame, 'rect')));
  return [nameOf(frame), framed.map(nameOf).sort().join(' ')];
});
const overflowing = [...document.querySelectorAll('#map .box, #map .frame')]
  .filter((element) => !isWithin(boundsOf(element, '.name'), boundsOf(element, 'rect')));

return { count: frames.length, frames: Object.fromEntries(frames), overflowing: overflowing.map(nameOf) };
