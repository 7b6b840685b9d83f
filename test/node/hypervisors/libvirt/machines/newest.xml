<!-- What libvirt 9.0 refuses. This machine runs only with DEBIAN=sid. -->
<domain type='qemu'>
  <name>newest</name><uuid>6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c103</uuid>
  <memory unit='MiB'>128</memory><iothreads>1</iothreads>
  <os>
    <type arch='x86_64' machine='q35'>hvm</type><loader type='rom'>/usr/share/ovmf/OVMF.fd</loader>
    <varstore template='/usr/share/ovmf/vars.json'/>
  </os>
  <features><acpi/><ps2 state='on'/><async-teardown enabled='no'/></features>
  <devices>
    <disk type='file' device='disk'>
      <driver name='qemu' type='raw'>
        <statistics>
          <statistic interval='10'/>
          <latency-histogram type='read'><bin start='0'/><bin start='1000'/></latency-histogram>
        </statistics>
      </driver>
      <source file='/var/lib/libvirt/images/f.img'/><target dev='sda' bus='scsi'/>
    </disk>
    <controller type='scsi' model='virtio-scsi'>
      <driver queues='1'><iothreads><iothread id='1'><queue id='0'/></iothread></iothreads></driver>
    </controller>
    <video><model type='virtio'/></video>
  </devices>
</domain>
