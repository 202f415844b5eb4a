// Resizes one axis of each image, in the fixed-point arithmetic of `dlc_resize`.

// The same as `AxisPass` in `dlc_image`. Strides are in bytes, for x, y and the channel.
struct AxisPass {
    const unsigned char *source;
    unsigned char *target;
    const int *taps;
    long long width, height;
    long long axis;
    long long source_strides[3];
    long long target_strides[3];
};

const int FRACTION_BITS = 22;

// Each row of blocks has one image, and each thread computes whole pixels.
extern "C" __global__ void resize(const AxisPass *passes) {
    const AxisPass pass = passes[blockIdx.y];
    const bool is_vertical = pass.axis == 1;
    const int width = pass.width;
    const int pixels = width * pass.height;
    const int length = is_vertical ? pass.height : width;
    const long long step = is_vertical ? pass.source_strides[1] : pass.source_strides[0];
    for (int at = blockIdx.x * blockDim.x + threadIdx.x; at < pixels; at += gridDim.x * blockDim.x) {
        const int x = at % width;
        const int y = at / width;
        const int *taps = pass.taps + (is_vertical ? y : x);
        const unsigned char *source = pass.source + taps[0] * step;
        source += is_vertical ? x * pass.source_strides[0] : y * pass.source_strides[1];
        int sums[3] = {};
        for (int tap = 0; tap < taps[length]; tap++, source += step) {
            const int weight = taps[(2 + tap) * length];
            for (int channel = 0; channel < 3; channel++) {
                sums[channel] += weight * source[channel * pass.source_strides[2]];
            }
        }
        unsigned char *target = pass.target + x * pass.target_strides[0] + y * pass.target_strides[1];
        for (int channel = 0; channel < 3; channel++) {
            const int level = (sums[channel] + (1 << (FRACTION_BITS - 1))) >> FRACTION_BITS;
            target[channel * pass.target_strides[2]] = min(max(level, 0), 255);
        }
    }
}
