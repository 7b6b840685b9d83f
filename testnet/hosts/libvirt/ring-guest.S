# A guest that checks its own disk. At each tick of the timer, it reads the next block of a ring, expects the number that
# it wrote there one round ago, and writes the next number. It counts in memory, so a restart shows as errors too.
#
# Sector 1 has its report: the number of writes (4 bytes), and of errors (4 bytes).

	.set RING, 64			# blocks of 4 KiB, from block 1 on
	.set REPORT, 0x8000
	.set WRITES, REPORT
	.set ERRORS, REPORT + 4
	.set BUFFER, 0x9000
	.set READ, 0x4200		# functions of the BIOS for disks
	.set WRITE, 0x4300

	.code16
	.globl _start
_start:	xorl %eax, %eax
	movw %ax, %ds
	movw %ax, %ss
	movw $0x7c00, %sp
	movl %eax, WRITES
	movl %eax, ERRORS
	sti

tick:	hlt
	incl WRITES
	movl WRITES, %eax
	andl $RING - 1, %eax
	leal 8(, %eax, 8), %eax
	movl %eax, sector
	movw $READ, %ax
	movw $block, %si
	call disk
	movl WRITES, %eax
	subl $RING, %eax
	jnc compare
	xorl %eax, %eax			# the first round finds zeroes
compare:
	cmpl %eax, BUFFER
	je write
	incl ERRORS
write:	movl WRITES, %eax
	movl %eax, BUFFER
	movw $WRITE, %ax
	movw $block, %si
	call disk
	movw $WRITE, %ax
	movw $report, %si
	call disk
	jmp tick

# Calls the function in %ax with the packet at %si, and counts a failure.
disk:	movb $0x80, %dl
	int $0x13
	adcl $0, ERRORS
	ret

	.balign 4
block:	.word 16, 1, BUFFER, 0
sector:	.quad 0
report:	.word 16, 1, REPORT, 0
	.quad 1

	.org 510
	.word 0xaa55
